"""The passes of the meshnet profile. Each adds backend-neutral rules to a Draft, in the order listed in ``order``.

The passes allow for this behaviour of NAT and conntrack. Names in parentheses are in the kernel source.

- The nat table treats the next segment of an untracked connection as a new connection. A forgotten connection
  thus finds its proxy again, and an older one needs an entry (``core/reconciler/conntrack/older.py``).
- ``SO_ORIGINAL_DST`` also succeeds without a redirect (``getorigdst``), so a naive proxy connects to itself.
- A UDP reply must come from the address that received the request, or NAT isn't undone. A wildcard socket needs
  IP_PKTINFO.
- Redirecting to a single port can change source ports, to keep tuples apart. Redirecting to a range preserves them.
- Removing the last rule that uses conntrack stops NAT, and resets redirected connections. With nftables, a nat chain
  must remain as well. Every meshnet rule set has both.
- A source NAT to ports 1-65535 changes nothing, but is final. Later MASQUERADE rules are skipped, in every table.
- MASQUERADE on ``lo`` uses the first address of another interface.
- If a packet matches both a zone rule and a NOTRACK rule, the first one wins (``xt_CT.c``), except that nft's ``ct zone
  set`` undoes ``notrack``.
- A rejected datagram from another host or a container may time out instead of being refused, because the kernel limits
  its ICMP errors (``icmp_ratelimit``).
"""
