"""Make one real connection through a pod's running proxy, for ``verify --connect``. Nothing stands in.

    made-up client ──► the pod's real interface ──► proxy ──► lo ──► application
    (client.py)                                               (onward.py watches here)

``request.py`` chooses the addresses, ``visit.py`` talks and waits, and ``verdict.py`` says what that proves.
"""
