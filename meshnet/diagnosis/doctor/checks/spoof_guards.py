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
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Hop
from meshnet.core.rules.walk import ChainWalker, final_target
from meshnet.diagnosis.conversations.capture_rules import is_own, of_kind, required
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.fixes.owners import ChainOwner, chain_owner
from meshnet.diagnosis.doctor.report import Finding
from meshnet.simulate.conversation import simulate_connection

MAX_GUARDS = 16
MAX_FLOWS_PER_GUARD = 200
TRANSPORTS: tuple[FlowTransport, ...] = ("tcp", "udp")
TAILSCALE_FIX = "give this node the attribute disable-linux-cgnat-drop-rule in the tailnet's policy"


def check_spoof_guards(system: System) -> Iterator[Finding]:
    """Yield one error for each chain whose guard stops a connection that a Host spec sends to a proxy."""
    if not (system.host_rules and system.proxy_ports):
        return
    chains = set()
    for guard in islice(_guards(system), MAX_GUARDS):
        system.listen((), everywhere=True)
        for flow in islice(_flows(system, guard), MAX_FLOWS_PER_GUARD):
            hop = _blocker(system, flow)
            if hop is None or hop.rule != guard:
                continue
            if (hop.table, hop.chain) not in chains:
                chains.add((hop.table, hop.chain))
                yield _describe(system, flow, hop, guard)
            break


def _guards(system: System) -> Iterator[Rule]:
    """Yield other programs' rules that stop certain addresses on some interfaces, including lo."""
    for table in system.rules.tables:
        for chain in ChainWalker(table).from_hooks(lambda base: base.hook in ("PREROUTING", "INPUT")):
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


def _blocker(system: System, flow: Flow) -> Hop | None:
    """Return the rule that stops a connection which stays on this host."""
    steps = simulate_connection(system.pod, flow, None).steps
    last = steps[-1].trace
    return last.hops[-1] if last.stop is Stop.RULE and steps[0].trace.end != "left" else None


def _guarded_network(system: System, guard: Rule, server: int) -> Cidr | None:
    for first, last in _guarded_ranges(guard):
        if first <= server <= last:
            return enclosing_cidr(system.family, first, ADDRESS_BITS[system.family] - (first ^ last).bit_length())
    return None


def _describe(system: System, flow: Flow, hop: Hop, guard: Rule) -> Finding:
    place = printable(f"{hop.table} {hop.chain}")
    servers = _guarded_network(system, guard, flow.destination) or "other hosts"
    summary = (
        f"the rule `{printable(guard.display_text, 300)}` in {place} stops the intercepted connections of local "
        f"programs to {servers}, such as those to {flow.transport.upper()} port {flow.port}"
    )
    details = ("the packets between the client and the proxy cross lo with the server's address",)
    is_server_destination = any(match.side == "destination" for match in required(guard.matches, Address))
    owner = chain_owner(hop.table, hop.chain)
    if owner is ChainOwner.TAILSCALE:
        fix = f"{TAILSCALE_FIX}. Don't edit {place}, because tailscaled refills it"
    elif owner is ChainOwner.WG_QUICK:
        command = f"nft insert rule {'ip' if system.family == 4 else 'ip6'} wg-quick-%i preraw iifname lo accept"
        fix = f"add `PostUp = {command}` to the tunnel's configuration"
    elif is_server_destination and isinstance(servers, Cidr):
        fix = (
            "use `action: redirect` for local programs, "
            f'or exempt these servers with a first rule `{{to: {{cidrs: ["{servers}"]}}, action: direct}}`'
        )
    else:
        fix = "accept packets from lo before that rule, in the configuration of the program that writes it"
    return Finding("dropped", system.family, summary, details, fix, system.locate(hop))
