"""Make real connections through a pod's running programs, for ``verify --connect`` and ``--reach``.

    made-up client ──► the pod's real interface ──► proxy ──► lo ──► application
    (client.py)                                   (onward.py watches)     ▲
                                                 the control (control.py) ┘

    made-up application ──► proxy or DNS proxy ──► the pod's rules and routes ──► made-up server
    (outbound.py, lookup.py)                                                      (diversion.py)

For a port, ``request.py`` chooses the clients, and the control finds out how the application answers. ``visit.py`` then
says the same through the proxy, ``answers.py`` compares the two answers, and ``verdict.py`` says what that proves.
``outbound_verdict.py`` does that for the made-up servers.

``reach.py`` does the same for a real server, whose name ``names.py`` looks up, and ``reach_verdict.py`` judges it.
"""
