"""Try an interface's settings before any rule is loaded, with the simulator that doctor uses afterwards."""

from __future__ import annotations

from meshnet.core.model.cidr import Cidr, Family, parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.marks import Mark
from meshnet.core.model.observed.network import LOOPBACK_LINK, Address, Link, NetworkConfig
from meshnet.core.model.routing import PolicyRule, Route, unicast_route
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.tproxy import tproxy_to
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.stops import Stop
from meshnet.simulate.walk import SimulatedNamespace

ADDRESSES = {4: ("192.0.2.2", "192.0.2.1", "203.0.113.9"), 6: ("2001:db8::2", "2001:db8::1", "2001:db8:1::9")}
MARK = Mark(1)
TABLE = 100


def tproxy_stops(link: Link, family: Family) -> set[Stop]:
    """Return what keeps a packet that arrives on ``link`` from a transparent socket, given the right rules."""
    own, client, server = (parse_address(text)[1] for text in ADDRESSES[family])
    link = replace(link, addresses=(Address(family, own, 24 if family == 4 else 64),), master="")
    everywhere = Cidr(family, 0, 0)
    routes = (unicast_route(everywhere, link.name), Route(everywhere, TABLE))
    network = NetworkConfig((LOOPBACK_LINK, link), routes, (PolicyRule(family, MARK, TABLE),))
    capture = Chain("PREROUTING", "ACCEPT", (Rule((), tproxy_to(1, MARK)),))
    pod = SimulatedNamespace([RuleSet(family, (Table("mangle", (capture,)),))], network)
    trace = pod.walk(Flow("in", family, "tcp", client, server, port=80, interface=link.name))
    return {stop for stop in (trace.stop, trace.tproxy_miss and trace.tproxy_miss.stop) if isinstance(stop, Stop)}
