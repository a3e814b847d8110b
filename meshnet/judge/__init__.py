"""Decide whether a pod follows its spec, for ``verify``, ``diff``, ``status``, doctor, CHECK and repair.

    judgement = judge(session)    # or judge(session, spec)
    print(judgement.spec.name, judgement.answer, judgement.reason)

``judge`` in ``answer.py`` asks three questions, and the commands only print its result.

1. Which spec? The caller's, the stored one, the recorded one, or else the one that the rules add up to (``specs.py``).
2. Are meshnet's rules and routes as they were written (``written.py``), and if not, which are lost (``losses.py``)?
3. Does the pod treat every packet as the spec says? ``pod_rules.py`` reads the namespace. ``packets.py`` compares
   meshnet's rules with the spec's (``references.py``), and then the whole namespace with meshnet's rules.

A rule is meshnet's if it has a rule id. Any other rule is another program's, even in one of meshnet's chains. So step 2
never sees it, and step 3 judges it only by its effect.

Nearly every pod has exactly its spec's rules and no others. ``untouched.py`` recognises that without the simulator.
``pod_state.py`` hands the judgement to doctor. A host has no record, and ``lost_rules.py`` finds what it has lost.
"""
