"""Explain, compare and check netfilter rules, from a file or a running pod, whichever tool wrote them.

This is what ``meshnet doctor --netns pod`` does. Steps 3 to 8 only compute, so they also work on a saved snapshot. A
bare file name is in the folder of the path before it.

1. Start. ``cli/commands/doctor.py`` calls ``doctor`` in ``api/checkup.py``.
2. Observe. ``diagnosis/observe/namespace.py`` reads the rules (``active_rules.py``), the network (``host.py``), the
   listeners (``processes.py``), recent connections (``traffic.py``) and the proxy's configuration
   (``diagnosis/observe/proxies/discover.py``). The result is a ``Snapshot`` (``diagnosis/snapshot.py``), which
   ``diagnosis/observe/saved/`` can write to a file.
3. Build the model. ``diagnosis/doctor/examine.py`` drives the diagnosis. It makes one ``System`` for each family
   (``diagnosis/conversations/system.py``). ``proxy_model.py`` works out how the proxy connects onward.
4. Survey. ``diagnosis/doctor/map/survey.py`` follows every class of connection (``simulate/classes.py``) through the
   simulator (``simulate/walk.py``).
5. Select. ``diagnosis/doctor/findings/selection.py`` picks the connections that should work.
   ``diagnosis/conversations/symptoms.py`` adds the user's symptom and real traffic, and ``answers.py`` follows each
   conversation with ``simulate/conversation.py``. ``explain`` uses the same code.
6. Find the cause. ``diagnosis/doctor/findings/collect.py`` turns each failure into a finding. ``causes.py`` names the
   rule, route, sysctl or socket, and ``severity.py`` weighs it.
7. Try fixes. ``diagnosis/doctor/fixes/propose.py`` lists changes, ``choose.py`` tries them on the model,
   ``intention.py`` vetoes one that changes the server, and ``side_effects.py`` one that changes other traffic.
8. Report. ``diagnosis/doctor/checks/`` adds the problems that no single connection shows.
   ``diagnosis/doctor/map/from_survey.py`` builds the map, and ``diagnosis/doctor/report.py`` holds and formats the
   result.

With ``--from``, ``--to`` and ``--watch``, ``diagnosis/observe/recording/recorder.py`` first records a real attempt,
with ``core/kernel/header_capture.py`` and ``core/kernel/netfilter/question_trace.py``.
``diagnosis/doctor/record/exchanges.py`` groups the packets into legs, ``judge.py`` judges each, and ``hop.py`` finds
the next one. ``follow.py`` turns them into a timeline. ``diagnose.py`` asks the model about the recorded packet, and
``overrule.py`` keeps the findings that agree with the recording.

With a file of rules, step 2 is ``diagnosis/observe/rule_files.py``. ``simulate/readers/paste.py`` turns any pasted form
into the plain output of ``iptables-save`` or ``nft list``, and ``core/rules/`` parses that into the same types as
meshnet's own rules. ``diagnosis/conversations/assumed_network.py`` then supplies the network and the proxy that the
file doesn't show.

The survey is doctor's simulation of every class of connection. The symptom is the connection that ``--from`` and
``--to`` name.
"""
