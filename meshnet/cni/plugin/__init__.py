"""The CNI plugin, which runs once for each pod.

Each call has a deadline (``limits.py``). The plugin saves a record of each pod in /run (``attachments.py``), so CHECK
and GC don't rely on data that the pod can change.

ADD decides from the essentials of a pod's manifest alone (``essentials.py``). It reuses the plan of an earlier pod with
equal essentials (``plans.py``) if its namespace is alike. CHECK and repair always compile.

ADD puts its rules first in the built-in chains. CHECK reports a rule that was inserted before them if packets could
skip them, and ``meshnet cni repair --policy apply`` restores the order.

The plugin refuses to change its own namespace, that of process 1, and any that is recorded for another container.
"""
