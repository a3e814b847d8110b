"""Simulate how the kernel handles a packet, given a rule set and a description of the namespace.

meshnet's own rules are parsed from their rendered text, so the simulator also catches bugs in the renderers.
``walk.py`` follows the order of the kernel's own functions. If a rule can't be evaluated, the result is "undecided".
See docs/reference/explain.md.

``make fuzz`` sends random packets through random rules on the real kernel, for three backends and both families, and
compares each result and rule counter with the prediction. Tests also check predictions against the kernel for every
spec in ``tests/cases`` and for the historical scenarios.

For nftables, it covers sets and maps with ranges and concatenations, in ``ip``, ``ip6``, ``inet`` and ``netdev``
tables. Ingress chains appear first under PREROUTING, and egress chains last under POSTROUTING. In ``netdev`` tables,
only ``accept`` and ``drop`` are simulated. Any other link-layer rule that may act on a packet makes it ``undecided``,
and so does a table that can't be read. Dormant tables are ignored.

Saved rules don't show which of two base chains with the same hook and priority runs first, so meshnet tries every
order. The result is ``undecided`` if they disagree.
"""
