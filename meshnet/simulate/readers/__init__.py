"""Read rules as people copy them from terminals, logs, scripts and web pages.

``paste.py`` turns any pasted form into the plain output of ``iptables-save`` or ``nft list``. What the text hides
becomes a placeholder (``core/rules/unread.py``), and a packet that reaches one is undecided.

Scripts are followed, never run. ``prose.py`` tells commands from text, ``shell/`` follows a stated subset of shell, and
``tools/`` applies the commands to empty tables. A change that depends on anything unknown is refused.

A note says when a result relies on one of these assumptions about a script:

- Under ``set -e`` or before ``|| exit``, setup commands such as ``modprobe``, ``mkdir -p`` and ``ip route add``
  succeed.
- ``modprobe`` and ``sysctl -w`` succeed before ``&&`` and a firewall command, unless the line also has ``||``.
- A program that meshnet doesn't know leaves the rules alone, unless its arguments include a firewall command or a
  script.
- Next to ``iptables-legacy``, plain ``iptables`` is ``iptables-nft``.
- An ipset exists if a rule uses it.
- The tools accept the parts of a rule that meshnet can't simulate. Packets that reach such a rule are undecided.

Listings omit some details. ``iptables -L`` lacks some options of ``hashlimit``, ``osf``, ``quota``, ``rateest``,
``time`` and ``tos``. ``nft list ruleset`` lacks the options of some iptables extensions, as in ``xt match recent``.
``nft -j`` 1.0.6 also lacks the devices of ingress and egress chains.

An unknown value is accepted in a comment or a log prefix, which don't affect packets. As a member of an ipset, it makes
the packets that are tested against that set undecided.
"""

from typing import NamedTuple


class IpCall(NamedTuple):
    """A call of ``ip``. It is uncertain behind a condition, as in ``ip rule | grep -q x || ip rule add``."""

    line: int
    arguments: tuple[str, ...]
    is_certain: bool
