"""The conntrack labels in which ``Host`` specs and the seal remember what they decided about a connection.

Other programs overwrite the connection mark, but each label is a bit of its own. A rule can set a label and never clear
it. A conntrack entry has room for labels only if some rule used labels when the entry was made.
"""

ADMITTED = 37
"""Its destination was an admitted address."""

STAYS_ADMITTED = 38
"""Follows ``ADMITTED`` with the next packet that is judged."""

PROBE = 33
"""``verify`` sent the packet, so its refusal is no event."""

DEFERRED = 34
"""A spec rejects the arriving connection, unless it is forwarded through one of ``to.interfaces``."""

# In a forwarded connection, the side whose packets BOUND applies to.
CLIENT_BOUND = 35
SERVER_BOUND = 36

BOUND = range(39, 47)
"""A rule let the connection pass because it left through the corresponding one of ``to.interfaces``."""

HAIRPIN = 47
"""The connection is forwarded to its client's own subnet, so it gets this host's address."""

SEEN = 48
"""The connection's first packet met meshnet's rules, so its labels are complete."""

SEALED = 49
"""A spec proxies or rejects the connection, so its client's packets must not leave this host."""

REJECTED = 50

TPROXY = 51
"""TPROXY takes the connection. ``port_labels`` say for which port, unless conntrack picked it up in mid-stream."""

BORROWED = 52
"""A local socket opened the connection from an address that isn't local.

A transparent proxy's answer does that once conntrack has lost the connection. Its client's packets are then replies.
"""

FORWARDED = 53
"""``action: forward`` takes the connection."""

RETURN_PATH = 54
"""A proxy opened the connection from its client's address, so replies are delivered locally."""

FROM_FRONT_PROXY = 55
"""The connection came from one of ``routing.replyMacs``."""

REPLY_LINKS = range(56, 64)
"""The connection arrived on the corresponding one of ``routing.replyInterfaces``."""

FIRST_PORT_LABEL = 64
LAST_LABEL = 127


def port_labels(port: int) -> tuple[int, ...]:
    """Return one label for each hexadecimal digit of a port. No two ports share them, whichever others are in use."""
    return tuple(FIRST_PORT_LABEL + 16 * position + (port >> 4 * position & 0xF) for position in range(4))


def label_bits(*labels: int) -> int:
    """Return the labels as one number, as conntrack stores them."""
    return sum(1 << label for label in set(labels))
