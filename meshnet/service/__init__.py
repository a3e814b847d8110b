"""The processes that keep running: they hold the proxies, follow the specs and repair the rules.

``service/supervisor/services.py`` is the one loop behind ``up``, ``watch``, ``unwrap``, ``sidecar`` and the units. It
answers signals, keeps the workers running, and runs tasks such as the watcher (``service/watch/loop.py``). Each
compares what was asked for with what is in force (``service/goal.py``), and ``host/backlog.py`` shows the difference to
``status``. In each worker, ``proxy/egress/monitor.py`` tests an upstream or a resolver that keeps clients waiting, for
failover and for ``status``.
"""
