"""Test both directions of each leg, such as client to proxy, without the programs at its ends noticing.

    client ── SYN ──────► the real listener    The kernel answers by itself.
           ◄─ SYN-ACK ───
           ── data ────►|                      Later packets pass every rule and route,
           |◄─ data ─────                      and are dropped just before the socket or the link.
           ── RST ──────►                      The listener forgets the handshake, so it never accepts it.

The packets use the namespace's real interfaces, addresses and routes, and the ids of its real programs.

``scene.py`` reads those, and the three ``of_`` files choose the legs. ``run.py`` sets up the ``checkpoints`` that
follow the packets, and ``exchange.py`` plays and judges one leg.
"""
