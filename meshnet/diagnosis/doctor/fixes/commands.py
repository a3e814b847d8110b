"""Changes to the model, each with the shell commands that make the same change to the namespace."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from meshnet.core.model import value
from meshnet.core.model.cidr import LOOPBACK, Cidr
from meshnet.core.model.marks import FULL_MASK, Mark
from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.core.model.routing import LOCAL_TABLE, MAIN_TABLE, PolicyRule, Route
from meshnet.core.rules.iptables.iptables_rule import parse_rule
from meshnet.core.rules.nftables import nft_rule
from meshnet.core.rules.ruleset import Chain, Rule, Table
from meshnet.core.rules.trace import Hop
from meshnet.diagnosis.conversations.capture_rules import is_own
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.fixes.owners import include_place, is_closed, lasting_addition, place_owner, rule_owner

BOOT_PROTOCOL = 3  # what `ip route add` uses
PLAIN_NAME = re.compile(r"[A-Za-z_][\w.-]*", re.ASCII)
"""nft parses its arguments again, so shell quoting is not enough for a name that the namespace chose."""

PLAIN_WORD = re.compile(
    r'[\w@][\w.,:/+-]*|"[\w.*-]+",?|[{}.]|!=?|-[sdiopmj]|--([sd]ports?|(ct)?state|mark|match-set|reject-with)', re.ASCII
)
"""A word of a rule that is safe to repeat. Others could start a second nft command, or make iptables run a program."""


class Clause(NamedTuple):
    """A part of a rule, in both syntaxes and in words."""

    iptables: str
    nft: str
    words: str = ""


ACCEPT = Clause("-j ACCEPT", "accept")
RETURN = Clause("-j RETURN", "return")
REDIRECTED = Clause("-m conntrack --ctstate DNAT", "ct status dnat", "what is redirected to")


def joined(clauses: Iterable[Clause]) -> Clause:
    return Clause(*(" ".join(filter(None, parts)) for parts in zip(*clauses, strict=True)))


def address_clause(system: System, side: str, address: int) -> Clause:
    """``side`` is s for the source, and d for the destination."""
    text = system.format(address)
    return Clause(f"-{side} {text}", f"{'ip' if system.family == 4 else 'ip6'} {side}addr {text}", f"of {text}")


def client_clause(system: System, address: int) -> Clause:
    return address_clause(system, "s", address)._replace(words=f"from {system.format(address)}")


def network_clause(side: str, network: Cidr) -> Clause:
    """``side`` is s for the source, and d for the destination."""
    if network.covers_all:
        return Clause("", "", "from any client" if side == "s" else "")
    header = "ip" if network.family == 4 else "ip6"
    return Clause(
        f"-{side} {network}", f"{header} {side}addr {network}", f"{'from' if side == 's' else 'to'} {network}"
    )


def leaving_clause(link: str) -> Clause:
    return Clause(f"-o {link}", f'oifname "{link}"', f"that leaves by {link}")


def port_clause(transport: str, port: int) -> Clause:
    return Clause(f"-p {transport} --dport {port}", f"{transport} dport {port}", f"{transport} port {port}")


def transport_clause(transport: str) -> Clause:
    return Clause(f"-p {transport}", f"meta l4proto {transport}", f"any {transport} port")


def arrival_clause(link: str) -> Clause:
    return Clause(f"-i {link}", f'iifname "{link}"', f"on {link}")


@dataclass(frozen=True, slots=True)
class Edit:
    """A proposed change, with its commands and the system as it would be afterwards.

    ``commands`` is empty if a person must make the change. ``chains`` are those whose rule numbers shift.
    ``deleted`` has the rules that it deletes. ``reconnects`` is the network whose traffic it is meant to restore.
    ``changes`` is its effect on the traffic, once that is reviewed.
    ``joins`` has two interfaces, if it is meant to let all traffic pass from the first to the second.
    ``reorders``: it only puts the administrator's own rules before the one that has hidden them.
    """

    description: str
    system: System
    commands: tuple[str, ...] = ()
    chains: frozenset[tuple[int, str, str]] = frozenset()
    deletes: bool = False
    deleted: tuple[Hop, ...] = ()
    reconnects: Cidr | None = None
    changes: tuple[str, ...] = ()
    joins: tuple[str, str] | None = None
    reorders: bool = False

    def then(self, other: Edit) -> Edit:
        commands = self.commands + other.commands if self.commands and other.commands else ()
        description = f"{self.description}, and {other.description}"
        chains = self.chains | other.chains
        deletes = self.deletes or other.deletes
        deleted = self.deleted + other.deleted
        combined = Edit(description, other.system, commands, chains, deletes, deleted, self.reconnects)
        return replace(combined, joins=self.joins, reorders=self.reorders)


def is_nft(table: str) -> bool:
    return table.startswith(("inet ", "ip ", "ip6 ", "netdev ", "bridge "))


def _command(system: System, *words: object) -> tuple[str, ...]:
    line = system.snapshot.command_prefix + shlex.join(map(str, words))
    return (line,) if line.isprintable() else ()


def _rule_command(system: System, table: str, chain: str, verbs: tuple[str, str], *words: object) -> tuple[str, ...]:
    is_plain = all(map(PLAIN_NAME.fullmatch, (*table.split(" ", 1), chain)))
    if place_owner(system.rules, start_of(table, chain)) or not is_plain:
        return ()
    if is_nft(table):
        return _command(system, "nft", verbs[1], "rule", *table.split(), chain, *words)
    return _command(system, _iptables(system, table), "-t", table.split()[-1], verbs[0], chain, *words)


def _iptables(system: System, table: str) -> str:
    tool = "iptables" if system.family == 4 else "ip6tables"
    variants = system.snapshot.iptables_variants
    variant = variants.get((system.family, table)) or next(iter(variants.values()), "")
    return f"{tool}-{variant}" if variant in ("nft", "legacy") else tool


def _edit_chain(
    system: System, place: Hop, description: str, commands: tuple[str, ...], change: Callable[[list[Rule]], object]
) -> Edit:
    table = system.rules.table(place.table) or Table(place.table, ())
    chain = table.chain(place.chain) or Chain(place.chain, "ACCEPT", ())
    rules = list(chain.rules)
    change(rules)
    chains = {entry.name: entry for entry in (*table.chains, value.replace(chain, rules=tuple(rules)))}
    tables = {entry.name: entry for entry in (*system.rules.tables, value.replace(table, chains=(*chains.values(),)))}
    edited = replace(system, rules=value.replace(system.rules, tables=tuple(tables.values())))
    numbered = () if is_nft(table.name) else ((system.family, table.name, chain.name),)
    return Edit(description, edited, commands, frozenset(numbered))


def start_of(table: str, chain: str) -> Hop:
    return Hop("", table, chain, 1, None, "", 0)


def insert_rule(system: System, place: Hop, clauses: Iterable[Clause], purpose: str, rule: Rule | None = None) -> Edit:
    """Insert a rule before ``place``, or append it for number 0. ``rule`` is the parsed form, if it names sets."""
    place = include_place(place) or place
    number = place.number
    text, nft, _ = joined(clauses)
    words: list[object]
    if is_nft(place.table):
        text = f"meta nfproto ipv{system.family} {nft}" if place.table.startswith("inet ") else nft
        rule = rule or nft_rule.parse_rule(text, {})[1]
        words = ["position", place.rule.handle, text] if place.rule and place.rule.handle else [text]
        number = number if words[1:] else min(number, 1)
    else:
        rule = rule or parse_rule(text, system.family)
        words = [number, *text.split()] if number else [*text.split()]
    verbs, where = (("-I", "insert"), f"before rule {number} of") if number else (("-A", "add"), "at the end of")
    commands = _rule_command(system, place.table, place.chain, verbs, *words)
    description = purpose if commands else f"{purpose} with '{text}' {where} {place.table} {place.chain}"
    if owner := place_owner(system.rules, place):
        description = lasting_addition(owner, place, text, purpose)
    return _edit_chain(
        system, place, description, commands, lambda rules: rules.insert(number - 1 if number else len(rules), rule)
    )


def add_at_hook(system: System, table: str, hook: str, clauses: Iterable[Clause], purpose: str) -> Edit:
    """Add a rule to iptables' nat or mangle table, or to the administrator's own nft chain for that job.

    A NAT rule goes last, so that it overrides no other. A mangle rule goes first, so that no verdict skips it.
    """
    is_nat = table == "nat"
    places = (
        start_of(own_table.name, chain.name)
        for own_table, chain in system.chains
        if is_nft(own_table.name) and chain.base and (chain.base.hook, chain.base.kind == "nat") == (hook, is_nat)
        if not is_closed(start_of(own_table.name, chain.name)) and not any(map(is_own, chain.rules))
    )
    place = next(places, start_of(table, hook))
    return insert_rule(system, value.replace(place, number=0) if is_nat else place, clauses, purpose)


def delete_rule(system: System, hop: Hop) -> Edit:
    assert hop.rule is not None
    words = ("handle", hop.rule.handle) if is_nft(hop.table) else (hop.number,)
    may_delete = words[-1] and not rule_owner(system.rules, hop)
    commands = _rule_command(system, hop.table, hop.chain, ("-D", "delete"), *words) if may_delete else ()
    description = "delete the rule" if commands else f"delete rule {hop.number} of {hop.table} {hop.chain}"
    description = f"{description} '{hop.rule.display_text}'"
    edit = _edit_chain(system, hop, description, commands, lambda rules: rules.pop(hop.number - 1))
    return replace(edit, deletes=True, deleted=(hop,))


def in_other_family(edit: Edit, other: System) -> Edit | None:
    """Return what an edit does to the other family: a rule in an inet table may serve both."""
    twin = None
    for hop in (hop for hop in edit.deleted if hop.table.startswith("inet ")):
        system = twin.system if twin else other
        for number, rule in enumerate(system.rules_beside(hop), 1):
            if hop.rule and (rule.handle, rule.line) == (hop.rule.handle, hop.rule.line):
                twin = delete_rule(system, value.replace(hop, number=number, rule=rule))
                break
    return twin


def _with_network(system: System, **changes: Any) -> System:
    return replace(system, network=value.replace(system.network, **changes))


def _with_snapshot(system: System, **changes: Any) -> System:
    return replace(system, snapshot=replace(system.snapshot, **changes))


def route_locally(system: System, mark: Mark) -> Edit:
    selector = f"fwmark {hex(mark.number) if mark.mask == FULL_MASK else mark}"
    description = f"deliver packets with mark {mark.number:#x} locally"
    return _deliver(system, PolicyRule(system.family, mark, 0), selector, description)


def route_loopback_replies(system: System) -> Edit:
    source = LOOPBACK[system.family]
    wanted = PolicyRule(system.family, None, 0, source=source, incoming="lo")
    return _deliver(system, wanted, f"from {source} iif lo", "deliver replies from localhost locally")


def _selects_alike(rule: PolicyRule, other: PolicyRule) -> bool:
    return bool(rule.mark and rule.mark.matches(other.mark.number)) if other.mark else rule.source == other.source


def _deliver(system: System, new_rule: PolicyRule, selector: str, description: str) -> Edit:
    """Add whichever is missing of a policy rule and its local route."""
    family = system.family
    routes = list(system.routes)
    rules = list(system.policy_rules)
    filled = {route.table for route in routes} | {0, MAIN_TABLE, LOCAL_TABLE}
    empty = [rule.table for rule in rules if _selects_alike(rule, new_rule) and rule.table not in filled]
    local = [route.table for route in routes if route.kind == "local" and route.destination.covers_all]
    used = filled | {rule.table for rule in rules}
    table = next(iter(empty + local), None) or min(set(range(133, 134 + len(used))) - used)
    commands: tuple[str, ...] = ()
    if table not in local:
        routes.append(Route(Cidr(family, 0, 0), table))
        commands += _command(system, "ip", f"-{family}", *f"route add local default dev lo table {table}".split())
    if table not in empty:
        priority = max(min((rule.priority for rule in rules if rule.priority), default=32766) - 1, 1)
        rules.append(value.replace(new_rule, table=table, priority=priority))
        words = f"rule add {selector} lookup {table} pref {priority}".split()
        commands += _command(system, "ip", f"-{family}", *words)
    edited = _with_network(system, routes=tuple(routes), policy_rules=tuple(rules))
    return Edit(description, edited, commands)


def add_route(system: System, network: Cidr, link: str, gateway: int) -> Edit:
    address = system.format(gateway)
    route = Route(network, MAIN_TABLE, BOOT_PROTOCOL, "unicast", link, address)
    words = ("route", "add", "default" if network.covers_all else network, "via", address, "dev", link)
    description = f"add a default route via {address}" if network.covers_all else f"route {network} via {address}"
    edited = _with_network(system, routes=(*system.network.routes, route))
    return Edit(description, edited, _command(system, "ip", f"-{system.family}", *words))


def change_gateway(system: System, route: Route, link: str, gateway: int) -> Edit:
    address = system.format(gateway)
    changed = value.replace(route, device=link, gateway=address, message=b"")
    routes = tuple(changed if other == route else other for other in system.network.routes)
    words = [route.destination, "via", address, "dev", link]
    if route.table != MAIN_TABLE:
        words += ["table", route.table]
    if route.metric:
        words += ["metric", route.metric]
    commands = _command(system, "ip", f"-{system.family}", "route", "replace", *words)
    return Edit(f"make {address} the gateway of that route", _with_network(system, routes=routes), commands)


def _left_to_owner(system: System, table: int, edit: Edit) -> Edit:
    """Withdraw the commands for a routing table of a TUN device's program, which writes it again at each start."""
    devices = (route.device for route in system.routes if route.table == table != MAIN_TABLE)
    owner = next((system.tun_owners[device] for device in devices if device in system.tun_owners), None)
    if owner is None:
        return edit
    description = f"{edit.description}, in the configuration or the start script of {owner.name}"
    return replace(edit, description=description, commands=())


def delete_route(system: System, route: Route) -> Edit:
    routes = tuple(other for other in system.network.routes if other != route)
    words = (route.kind, route.destination, "table", route.table, *(("metric", route.metric) if route.metric else ()))
    commands = _command(system, "ip", f"-{system.family}", "route", "del", *words)
    description = f"delete the {route.kind} route to {route.destination}"
    reconnects = None if route.destination.covers_all else route.destination
    edit = Edit(description, _with_network(system, routes=routes), commands, deletes=True, reconnects=reconnects)
    return _left_to_owner(system, route.table, edit)


def delete_policy_rule(system: System, rule: PolicyRule) -> Edit:
    rules = tuple(other for other in system.policy_rules if other != rule)
    is_unique = rule.priority not in (other.priority for other in rules)
    commands = _command(system, "ip", f"-{system.family}", "rule", "del", "pref", rule.priority) if is_unique else ()
    edit = Edit(f"delete the policy rule '{rule}'", _with_network(system, policy_rules=rules), commands, deletes=True)
    return _left_to_owner(system, rule.table, edit)


def set_sysctl(system: System, name: str, number: int, interfaces: set[str]) -> Edit:
    """The larger of an interface's value and that of ``all`` counts, so turning it off takes both."""
    links = tuple(
        value.replace(link, **{name: number}) if link.name in interfaces else link for link in system.network.links
    )
    scopes = [*([] if number else ["all"]), *sorted(interfaces)]
    settings = [f"net.ipv4.conf.{scope.replace('.', '/')}.{name}={number}" for scope in scopes]
    commands = _command(system, "sysctl", "-w", *settings) if all(map(PLAIN_NAME.fullmatch, scopes)) else ()
    return Edit(f"set {name} to {number}", _with_network(system, links=links), commands)


def forwarding_setting(system: System) -> str:
    return "net.ipv4.ip_forward=1" if system.family == 4 else "net.ipv6.conf.all.forwarding=1"


def enable_forwarding(system: System) -> Edit:
    setting = forwarding_setting(system)
    edited = _with_network(system, forwarding_families=(system.family,))
    return Edit("enable forwarding", edited, _command(system, "sysctl", "-w", setting))


def disable_fwmark_accept(system: System) -> Edit:
    edited = _with_snapshot(system, tcp_fwmark_accept=False)
    commands = _command(system, "sysctl", "-w", "net.ipv4.tcp_fwmark_accept=0")
    return Edit("keep accepted sockets from inheriting the packet's mark", edited, commands)


def raise_loopback(system: System) -> Edit:
    edited = _with_snapshot(system, is_loopback_down=False)
    return Edit("bring it up", edited, _command(system, "ip", "link", "set", "lo", "up"))


def disable_bridge_netfilter(system: System) -> Edit:
    setting = f"net.bridge.bridge-nf-call-{'iptables' if system.family == 4 else 'ip6tables'}=0"
    links = tuple(value.replace(link, bridge_netfilter=()) for link in system.network.links)
    description = "turn off br_netfilter (Docker or Kubernetes may need it to filter bridged traffic)"
    return Edit(description, _with_network(system, links=links), _command(system, "sysctl", "-w", setting))


def limit_bridge_netfilter(system: System, bridge: str) -> Edit:
    """Turn br_netfilter off for one bridge. Each of the others keeps it through its own option."""
    option = "nf_call_iptables" if system.family == 4 else "nf_call_ip6tables"
    others = [
        link.name for link in system.network.links if system.family in link.bridge_netfilter and link.name != bridge
    ]
    commands: tuple[str, ...] = ()
    for name in others:
        commands += _command(system, "ip", "link", "set", "dev", name, "type", "bridge", option, 1)
    commands = commands + disable_bridge_netfilter(system).commands if len(commands) == len(others) else ()
    links = (value.replace(link, bridge_netfilter=()) if link.name == bridge else link for link in system.network.links)
    description = f"turn off br_netfilter for {bridge}, but keep it on the other bridges that exist now"
    return Edit(description, _with_network(system, links=tuple(links)), commands)


def add_listener(system: System, socket: ListeningSocket, description: str) -> Edit:
    others = (other for other in system.sockets if (other.transport, other.port) != (socket.transport, socket.port))
    return Edit(description, _with_snapshot(system, sockets=(socket, *others)))


def accept_intercepted(system: System, socket: ListeningSocket, description: str) -> Edit:
    """Configure a proxy's port so that it learns the original destination."""
    listeners = system.snapshot.envoy_listeners
    changed = tuple(replace(entry, mode="any") if entry.port == socket.port else entry for entry in listeners)
    return Edit(description, _with_snapshot(system, envoy_listeners=changed))


def restart(system: System, process: Process, description: str, **changes: Any) -> Edit:
    """Run a process with another identity or capability. Its connections go with the old one."""
    snapshot = system.snapshot
    new = replace(process, **changes)
    sockets = tuple(replace(entry, process=new) if entry.process == process else entry for entry in snapshot.sockets)
    connections = tuple(entry for entry in snapshot.connections if entry.process != process)
    return Edit(description, _with_snapshot(system, sockets=sockets, connections=connections))


def set_onward_mark(system: System, process: Process, mark: int, description: str) -> Edit:
    """Restart a proxy with a mark for its connections. What conntrack says about the old ones no longer counts."""
    listeners = tuple(replace(entry, onward_marks=(mark,)) for entry in system.snapshot.envoy_listeners)
    return restart(_with_snapshot(system, envoy_listeners=listeners, traffic=()), process, description)


def set_proxy_mark(system: System, mark: int, description: str) -> Edit:
    listeners = tuple(replace(entry, mark=mark) for entry in system.snapshot.envoy_listeners)
    connections = tuple(
        replace(connection, mark=mark) if connection.transparent else connection
        for connection in system.snapshot.connections
    )
    return Edit(description, _with_snapshot(system, envoy_listeners=listeners, connections=connections))
