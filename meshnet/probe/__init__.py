"""Send real packets through a namespace and observe where they go, for ``verify`` and ``trace``.

``verify`` identifies a listener from its SYN-ACK: each test listener announces a different maximum segment size. It
doesn't need to complete the handshake, so it can use any source address.

For a ``Host``, or beside a running server, it reads the kernel's trace instead, and ``traffic/sink.py`` drops each
probe at the end. ``cases/captures.py`` picks flows whose prediction changes without the rule.

Those probes end with their first packet. ``legs`` then tests both directions of the connections that a request needs.
No program notices any of this. Only ``connect`` makes a real connection.
"""
