"""Name the rules against spoofing that drop the packets between a local client and its proxy.

Those packets cross lo with the server's address. The survey doesn't find this, because such a rule usually matches only
the reply, and only for a few servers.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, product

from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, enclosing_cidr
from meshnet.core.model.flow import Flow, FlowTransport
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.verdicts import Drop
from meshnet.core.rules.fields import InterfaceNames
from meshnet.core.rules.ruleset import Rule
from meshnet.core.rules.walk import ChainWalker, final_target
from meshnet.diagnosis.conversations.capture_rules import conditions, is_own, of_kind, required
from meshnet.diagnosis.conversations.looped import RECEIVING_HOOKS, LoopedDrop, LoopedTraffic
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.fixes.owners import ChainOwner, chain_owner, rule_owner
from meshnet.diagnosis.doctor.report import Finding

MAX_GUARDS = 16
MAX_FLOWS_PER_GUARD = 200
TRANSPORTS: tuple[FlowTransport, ...] = ("tcp", "udp")
FIREWALLD_SETTINGS = {"filter_PREROUTING": "IPv6_rpfilter=no", "filter_OUTPUT": "RFC3964_IPv4=no"}
TAILSCALE_SETTING = "Tailscale adds that rule unless the node has the attribute disable-linux-cgnat-drop-rule"


def check_spoof_guards(system: System) -> Iterator[Finding]:
    """Yield one error for each chain whose guard stops a connection that a Host spec sends to a proxy."""
    if not (system.host_rules and system.proxy_ports):
        return
    chains = set()
    for guard in islice(_guards(system), MAX_GUARDS):
        traffic = LoopedTraffic(system)
        for flow in islice(_flows(system, guard), MAX_FLOWS_PER_GUARD):
            drop = traffic.client_drop(flow)
            if drop is None or drop.hop.rule != guard:
                continue
            if (drop.hop.table, drop.hop.chain) not in chains:
                chains.add((drop.hop.table, drop.hop.chain))
                yield describe_drop(system, drop)
            break


def _guards(system: System) -> Iterator[Rule]:
    """Yield other programs' rules that stop certain addresses on some interfaces, including lo."""
    for table in system.rules.tables:
        for chain in ChainWalker(table).from_hooks(lambda base: base.hook in RECEIVING_HOOKS):
            yield from filter(is_guard, chain.rules)


def is_guard(rule: Rule) -> bool:
    if not isinstance(final_target(rule), Drop | Reject) or is_own(rule) or not of_kind(rule.matches, Address):
        return False
    interfaces = of_kind(rule.matches, Interface)
    return any(InterfaceNames(match.names).build_test()("lo") != match.negated for match in interfaces)


def _guarded_ranges(guard: Rule) -> list[tuple[int, int]]:
    return [pair for match in required(guard.matches, Address) for pair in match.ranges[:MAX_GUARDS]]


def _flows(system: System, guard: Rule) -> Iterator[Flow]:
    """Yield connections to the guarded addresses, with the owners, servers and ports that the specs name."""
    matches = [match for rule in system.host_rules for match in rule.matches]
    ranges = _guarded_ranges(guard)
    named = [last for match in of_kind(matches, Address) for _, last in match.ranges[:MAX_GUARDS]]
    known = [*(route.destination.last for route in system.routes), *named, *(last for _, last in ranges)]
    guarded = [address for address in known if any(first <= address <= last for first, last in ranges)]
    # A guard for this host's own address affects every server.
    servers = filter(system.is_external, dict.fromkeys((*guarded[:1], *reversed(guarded[-4:]), system.remote)))
    ports = dict.fromkeys((443, *(match.ranges[0][0] for match in of_kind(matches, Port) if match.ranges)))
    owners = [*system.owner_ids, *(("cgroup", path) for path in ("", *system.named_cgroups))]
    for port, server, transport, (field, owner) in product(ports, servers, TRANSPORTS, owners):
        yield replace(system.outbound_flow(transport, server, port), **{field: owner})


def describe_drop(system: System, drop: LoopedDrop) -> Finding:
    """Return the rule or policy that stops a connection over lo, with a fix that outlasts its program's restart."""
    flow = drop.flow
    hop = drop.hop
    place = printable(f"{hop.table} {hop.chain}")
    culprit = f"the rule `{printable(hop.rule.display_text, 300)}` in {place}" if hop.rule else f"the policy of {place}"
    if flow.transparent:
        application = f"{system.endpoint(flow.destination, flow.port)} ({flow.transport.upper()})"
        summary = f"{culprit} stops the proxy's connections from its clients' addresses to {application}"
        detail = "the packets between the proxy and the application cross lo with the client's address"
    else:
        servers = _guarded_network(drop) or f"other hosts over IPv{system.family}"
        summary = (
            f"{culprit} stops the intercepted connections of local programs to {servers}, "
            f"such as those to {flow.transport.upper()} port {flow.port}"
        )
        detail = "the packets between the client and the proxy cross lo with the server's address"
    if chain_owner(hop.table, hop.chain) is ChainOwner.TAILSCALE:
        return Finding("dropped", system.family, f"{summary}. {TAILSCALE_SETTING}", (detail,), "", system.locate(hop))
    return Finding("dropped", system.family, summary, (detail,), _fix(system, drop), system.locate(hop))


def _guarded_network(drop: LoopedDrop) -> Cidr | None:
    if drop.hop.rule is None:
        return None
    family = drop.flow.family
    for first, last in _guarded_ranges(drop.hop.rule):
        if first <= drop.flow.destination <= last:
            return enclosing_cidr(family, first, ADDRESS_BITS[family] - (first ^ last).bit_length())
    return None


def _fix(system: System, drop: LoopedDrop) -> str:
    hop = drop.hop
    owner = rule_owner(system.rules, hop)
    if owner is ChainOwner.WG_QUICK:
        command = f"nft insert rule {'ip' if system.family == 4 else 'ip6'} wg-quick-%i preraw iifname lo accept"
        return f"add `PostUp = {command}` to the tunnel's configuration"
    if owner is ChainOwner.FIREWALLD and system.family == 6 and hop.chain in FIREWALLD_SETTINGS:
        return f"set {FIREWALLD_SETTINGS[hop.chain]} in /etc/firewalld/firewalld.conf, and restart firewalld"
    guards_destination = any(match.side == "destination" for match in required(conditions(hop), Address))
    is_tproxy_request = drop.is_first_packet and not drop.flow.transparent and not drop.trace.redirected
    if _guarded_network(drop) and guards_destination and is_tproxy_request:
        return "use `action: redirect` for local programs" if system.host_rules else "use `outbound.mode: redirect`"
    if hop.hook in RECEIVING_HOOKS:
        packets = "packets from lo"
    elif drop.is_first_packet:  # OUTPUT still sees the interface of the route before the redirect
        packets = f"packets to {system.format(drop.trace.destination)}"
    else:
        packets = "packets of established connections"
    position = "before that rule" if hop.rule else "in that chain"
    program = owner.value if owner else "the program that writes it"
    return f"accept {packets} {position}, in the configuration of {program}"
