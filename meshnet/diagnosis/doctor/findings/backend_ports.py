"""Find the ports on which a backend must reply through a front proxy on another host."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.names import LINK_TABLES
from meshnet.core.model.routing import MAIN_TABLE, PolicyRule, Route
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.ports import Port
from meshnet.diagnosis.conversations.capture_rules import of_kind
from meshnet.diagnosis.conversations.questions import Question, application_sockets, ask
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.mesh import OWN_PROTOCOLS

MAX_ROUTES = 8


def reply_questions(system: System) -> Iterator[Question]:
    """Any remaining part shows the intention: a policy rule for source ports, or meshnet's route or MAC rule."""
    routes = [route for route in system.routes if route.kind == "unicast"]
    rules = [rule for rule in system.policy_rules if rule.action == "lookup"]
    by_mac = list(_mac_rules(system))
    tcp_ports = (socket.port for socket in application_sockets(system) if socket.transport == "tcp")
    served_ports = list(dict.fromkeys(tcp_ports))
    for table in _reply_tables(routes, rules, bool(by_mac)):
        links = (route.device for route in routes if route.table == table and route.device in system.addresses)
        link = next(links, system.first_link)
        selected = [(rule.source_ports, "") for rule in rules if rule.table == table and rule.source_ports] or by_mac
        for port, mac in _reply_ports(selected, served_ports):
            flow = system.inbound_flow("tcp", system.remote, None, port, link)
            yield replace(ask(system, flow), reply_table=table, source_mac=mac or None)


def _reply_tables(routes: list[Route], rules: list[PolicyRule], has_mac_rules: bool) -> list[int]:
    tables = [route.table for route in routes if route.protocol in OWN_PROTOCOLS and route.gateway]
    by_port = (rule for rule in rules if rule.source_ports and rule.source != LOOPBACK[4])
    tables += [rule.table for rule in by_port if rule.incoming == "lo" and not rule.inverted]
    if has_mac_rules and not tables:
        tables = [rule.table for rule in rules if rule.protocol in OWN_PROTOCOLS and rule.mark][-1:]
    return [table for table in dict.fromkeys(tables) if table not in (MAIN_TABLE, *LINK_TABLES)][:MAX_ROUTES]


def _reply_ports(selected: list[tuple[tuple[int, int], str]], served_ports: list[int]) -> Iterator[tuple[int, str]]:
    if not selected:
        yield next(iter(served_ports), 8080), ""
    for (first, last), mac in selected[:MAX_ROUTES]:
        yield from (
            (port, mac) for port in [port for port in served_ports if first <= port <= last][:MAX_ROUTES] or [first]
        )


def _mac_rules(system: System) -> Iterator[tuple[tuple[int, int], str]]:
    if not system.has_own_mac_rules:
        return
    for rule in system.general_rules:
        if rule.id.is_host_rule:  # a Host's rule for a device or a container, not for a front proxy
            continue
        for ports, sender in product(of_kind(rule.matches, Port), of_kind(rule.matches, FromMac)):
            yield from ((span, sender.address) for span in ports.ranges)
