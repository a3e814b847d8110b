"""Decide whether a pod follows a spec, for ``verify``, ``diff``, ``status``, doctor, CHECK and repair.

``judge.py`` gives the answer. If the pod's rules aren't exactly the spec's, ``references.py`` lists the rules that it
may have instead, ``pod_rules.py`` reads those that it has, and ``packets.py`` looks for a packet that tells them apart.
"""
