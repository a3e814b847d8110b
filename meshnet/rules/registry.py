"""Import this module to register the parsers of all extensions."""

from __future__ import annotations

from meshnet.rules.extensions import (
    addresses,
    addrtype,
    cgroup,
    connmark,
    conntrack,
    fragment,
    hashlimit,
    history,
    icmp,
    interfaces,
    ipsec,
    ipset,
    log,
    mac,
    mark,
    nat,
    owner,
    ports,
    protocol,
    recent,
    reject,
    rpfilter,
    sockets,
    statistic,
    tcp_flags,
    tproxy,
    track,
    verdicts,
)
