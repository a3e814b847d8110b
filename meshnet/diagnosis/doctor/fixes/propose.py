"""Propose changes for a problem, the least invasive first. ``choose.py`` tries them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import islice

from meshnet.core.model import value
from meshnet.core.model.marks import FULL_MASK, Mark
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.routing import LOCAL_TABLE, MAIN_TABLE
from meshnet.core.rules.conversation import ProxyModel
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.connlabel import HasLabel
from meshnet.core.rules.extensions.connmark import HasConnectionMark, RestoreMark, SetConnectionMark, restores_mark
from meshnet.core.rules.extensions.mark import HasMark, SetMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return
from meshnet.core.rules.ruleset import Rule, Table
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Hop
from meshnet.core.rules.walk import final_target
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import (
    Capture,
    has_target,
    hops_with,
    is_own,
    of_kind,
    position,
    proxy_target,
    required,
    source_nat,
    targets,
    unused_chains,
)
from meshnet.diagnosis.conversations.proxy_model import is_privileged
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings.near_miss import late_accept
from meshnet.diagnosis.doctor.fixes import commands, owner_terms
from meshnet.diagnosis.doctor.fixes.commands import (
    ACCEPT,
    REDIRECTED,
    RETURN,
    Clause,
    Edit,
    address_clause,
    insert_rule,
)
from meshnet.diagnosis.doctor.fixes.intention import exception_skips_steering
from meshnet.diagnosis.doctor.fixes.owners import has_changing_port, is_closed, rule_owner
from meshnet.diagnosis.doctor.fixes.scope import affected_network, served_network
from meshnet.diagnosis.known_proxies import traits_of

MAX_STEPS = 6
ICMPV6 = Clause("-p ipv6-icmp", "meta l4proto 58")
REPLIES = Clause("-m conntrack --ctdir REPLY", "ct direction reply")


def for_any_failure(system: System, failures: Sequence[Answer]) -> Iterator[Edit]:
    """Yield changes to whatever the conversation passed through, the least invasive first."""
    failure = failures[0]
    hops = {position(hop): hop for trace in reversed(failure.traces) for hop in trace.hops if hop.rule}.values()
    if failure.blocker:
        yield from _unblock(system, failure, failure.blocker)
    if failure.last.stop is Stop.LOCALNET and failure.spoofs:
        yield commands.route_loopback_replies(system)  # route_localnet would expose localhost to the network
    yield from _sysctls(system, failures)
    yield from _routing(system, failure)
    suspects = [(hop, is_own(hop.rule)) for hop in hops if hop.rule and _may_misdirect(system, hop.rule)]
    yield from (commands.delete_rule(system, hop) for hop, is_meshnets in suspects if not is_meshnets)
    if failure.way and failure.way.uses_client_address:
        yield from _return_path(system, failure.way.mark)
    yield from (commands.delete_rule(system, hop) for hop in hops if isinstance(targets(hop.rule)[-1], Accept | Return))
    # Last, because such a rule serves other connections too, and the next apply puts it back.
    yield from (commands.delete_rule(system, hop) for hop, is_meshnets in suspects if is_meshnets)


def _may_misdirect(system: System, rule: Rule) -> bool:
    """Return whether a rule changes packets, and is no part of the return path."""
    saved = [target.number for target in of_kind(targets(rule), SetConnectionMark)]
    is_inverted = any(match.negated for match in of_kind(rule.matches, HasConnectionMark))
    is_return_path = any(mark.matches(number) for mark in system.restored_marks for number in saved)
    is_return_path |= restores_mark(rule) and not is_inverted
    is_return_path |= is_own(rule) and bool(required(rule.matches, HasLabel))
    return not is_return_path and has_target(rule, Track | SetMark | RestoreMark | SetConnectionMark | Translate)


def in_sequence(system: System, failures: Sequence[Answer]) -> Iterator[Edit]:
    """Yield one edit that removes obstacle after obstacle, as a default-drop firewall needs. It deletes nothing."""
    combined = None
    for _ in range(MAX_STEPS):
        answers = (answer(system, failure.question) for failure in failures)
        remaining = [entry for entry in answers if entry.result == "fails"]
        if not remaining:
            yield from filter(None, [combined])
            return
        additions = (edit for edit in for_any_failure(system, remaining) if not edit.deletes)
        step = next((edit for edit in islice(additions, MAX_STEPS) if _gets_further(edit, remaining[0])), None)
        if step is None:
            return
        combined = combined.then(step) if combined else step
        system = step.system


def _gets_further(edit: Edit, before: Answer) -> bool:
    after = answer(edit.system, before.question)
    gained = len(after.conversation.steps) - len(before.conversation.steps)
    passes_blocker = after.last.hops[-1:] != before.last.hops[-1:] and len(after.last.hops) > len(before.last.hops)
    return after.result == "works" or gained > 0 or (gained == 0 and passes_blocker)


def _in_right_order(system: System, failure: Answer, late: Capture) -> Iterator[Edit]:
    """Yield a copy of a late exception before the rule that hides it, with the rules between that may overrule it."""
    passed = {(hop.table, hop.chain): hop for hop in failure.last.hops if hop.rule}
    hop = next((hop for hop in reversed(late.hops) if (hop.table, hop.chain) in passed), None)
    if hop is None or hop.rule is None or is_closed(hop):
        return
    place = passed[hop.table, hop.chain]
    between = system.rules_beside(hop)[place.number : hop.number - 1]
    rules = [*filter(_may_overrule, between), hop.rule]
    words = [word for rule in rules for word in rule.display_text.split(" ")]
    if len(rules) > MAX_STEPS or not all(map(commands.PLAIN_WORD.fullmatch, words)):
        return
    edits: list[Edit] = []
    for number, rule in enumerate(rules, place.number):
        copy = Clause(rule.display_text, rule.display_text)
        purpose = f"repeat '{rule.display_text}' before the rule that hides it"
        edits.append(insert_rule(system, value.replace(place, number=number), [copy], purpose, rule))
        system = edits[-1].system
    yield value.replace(reduce(Edit.then, edits), reorders=True)


def _may_overrule(rule: Rule) -> bool:
    is_general = all(isinstance(match, Protocol) for match in rule.matches)
    return has_target(rule, Jump | Return) or (has_target(rule, Drop | Reject) and not is_general)


def _unblock(system: System, failure: Answer, hop: Hop) -> Iterator[Edit]:
    if proxy_target(hop.rule, system.family):
        yield insert_rule(system, hop, [REPLIES, RETURN], "exempt replies")
        return
    if failure.last is failure.last_request and (late := late_accept(system, failure)):
        yield from _in_right_order(system, failure, late)
    may_delete = rule_owner(system.rules, hop) is None
    place = owner_terms.lasting_place(system, hop)
    yield from _whole_path(system, failure, hop, place)
    if failure.question.purpose == "share" and failure.is_refused:
        # Its server and port are made up, so an exception for those would only hide the fault.
        if may_delete and is_stray(system, failure):
            yield commands.delete_rule(system, hop)
        return
    network = served_network(system, failure) if owner_terms.asked_client(failure) is not None else None
    in_ufw = [owner_terms.allow_in_ufw(system, failure, hop, clients) for clients in dict.fromkeys((network, None))]
    yield from filter(None, in_ufw)
    # Deleting the rule would let in more than the one client that was asked about.
    is_specific = failure.is_blocked_by(Port) and owner_terms.asked_client(failure) is None
    if is_specific and may_delete:
        yield commands.delete_rule(system, hop)
    exceptions = () if exception_skips_steering(system, failure, hop) else _exceptions(system, failure, hop)
    for clauses in exceptions:
        yield insert_rule(system, place, [*clauses, ACCEPT], f"accept {commands.joined(clauses).words}")
    if is_stray(system, failure) and may_delete and not is_specific:
        yield commands.delete_rule(system, hop)


def _whole_path(system: System, failure: Answer, hop: Hop, place: Hop) -> Iterator[Edit]:
    """Yield an exception for all of a network's bridged or masqueraded traffic, if a general rule stops all of it."""
    flow = failure.flow
    is_wanted = failure.question.is_symptom or failure.question.purpose == "share"
    is_general = is_wanted and failure.is_refused and hop.hook == "FORWARD"
    is_general &= failure.is_blocked_in_general
    network = affected_network(system, failure) if is_general and not failure.first.redirected else None
    link = system.routed_link(failure.first) or flow.interface
    if network is None or network.covers_all or not all(map(commands.PLAIN_NAME.fullmatch, (link, flow.interface))):
        return
    clauses = [
        commands.network_clause("s", network),
        commands.arrival_clause(flow.interface),
        commands.leaving_clause(link),
    ]
    is_switched = system.is_switched(flow, failure.first)
    if is_switched:
        clauses.insert(1, commands.network_clause("d", network))
    edit = insert_rule(system, place, [*clauses, ACCEPT], f"accept traffic {commands.joined(clauses).words}")
    if is_switched and system.family == 6:  # neighbour discovery is bridged too, to and from other addresses
        discovery = [commands.arrival_clause(link), commands.leaving_clause(link), ICMPV6, ACCEPT]
        edit = edit.then(insert_rule(edit.system, place, discovery, f"accept ICMPv6 within {link}"))
    is_leaving = link != flow.interface and system.is_uplink(link)
    is_shared = is_leaving and source_nat(answer(edit.system, failure.question).first)
    if (is_switched or is_shared) and _stops_everyday_traffic(system, failure):
        in_ufw = owner_terms.allow_in_ufw(system, failure, hop, network, link) if is_shared else None
        yield value.replace(in_ufw or edit, joins=(flow.interface, link))


def is_stray(system: System, failure: Answer) -> bool:
    """Return whether the blocking rule is itself the mistake, rather than a firewall that lacks an exception."""
    hop = failure.blocker
    if hop is None or hop.rule is None:
        return False
    rules = system.rules_beside(hop)
    has_exceptions = any(isinstance(final_target(rule), Accept | Jump | Return) for rule in rules[: hop.number])
    is_default = hop.hook in ("INPUT", "FORWARD") or (hop.number == len(rules) and failure.is_blocked_in_general)
    return failure.is_blocked_by(Port) or not (has_exceptions and is_default)


def _exceptions(system: System, failure: Answer, hop: Hop) -> Iterator[list[Clause]]:
    """Yield matches for the blocked packet, the narrowest first."""
    flow = failure.flow
    is_first = failure.last is failure.first
    if failure.last is not failure.last_request:
        states = ("-m conntrack --ctstate ESTABLISHED,RELATED", "ct state established,related")
        established = Clause(*states, "established connections")
        if failure.question.is_symptom and failure.last.destination == flow.source:
            is_banned_client = failure.is_blocked_by(Address) and flow.direction == "in"
            if is_banned_client:
                yield [established, address_clause(system, "d", flow.source)]
        yield [established]
        return
    link = flow.interface if is_first and flow.direction == "in" else "lo"
    is_arriving = hop.hook in ("PREROUTING", "INPUT", "FORWARD") and commands.PLAIN_NAME.fullmatch(link)
    arrival = [commands.arrival_clause(link)] if is_arriving else []
    if (client := owner_terms.asked_client(failure)) is not None:
        is_tproxied = hop.mark and is_first and failure.is_intercepted
        selector = [_marked(hop.mark)] if is_tproxied else _service(system, failure, hop)
        is_only_for_host = failure.question.is_for_host and hop.hook != "PREROUTING"
        if is_first and not (is_only_for_host or failure.last.redirected):
            selector.append(address_clause(system, "d", flow.destination))
        if network := served_network(system, failure):
            yield [*selector, commands.network_clause("s", network), *arrival]
        yield [*selector, commands.client_clause(system, client), *arrival]
    selectors = [[_marked(hop.mark)]] if hop.mark else []
    selectors.append(_service(system, failure, hop))
    for selector in selectors:
        yield from ([selector + arrival, selector] if arrival else [selector])
    if failure.way and failure.way.uid and hop.hook == "OUTPUT" and not is_first:
        yield [_owned_by(failure.way.uid)]
    if arrival and link == "lo":
        yield [Clause("", "", "traffic"), *arrival]


def _stops_everyday_traffic(system: System, failure: Answer) -> bool:
    flows = (value.replace(failure.flow, transport=name, port=port) for name, port in (("tcp", 80), ("udp", 53)))
    others = (answer(system, value.replace(failure.question, flow=flow)) for flow in flows)
    return all(other.barrier == failure.barrier for other in others)


def _service(system: System, failure: Answer, hop: Hop) -> list[Clause]:
    last, flow = failure.last, failure.flow
    clauses = [commands.port_clause(flow.transport, last.port)]
    if last is failure.first and has_changing_port(failure.question.hop):
        clauses = [commands.transport_clause(flow.transport)]
    if last.redirected and (last.destination, last.port) != (flow.destination, flow.port):
        clauses.insert(0, REDIRECTED)
    if last.redirected and hop.hook == "FORWARD":
        clauses.append(address_clause(system, "d", last.destination))
    return clauses


def _marked(mark: int) -> Clause:
    return Clause(f"-m mark --mark {mark:#x}", f"meta mark {mark:#x}", "the marked packets")


def _owned_by(uid: int) -> Clause:
    return Clause(f"-m owner --uid-owner {uid}", f"meta skuid {uid}", "the proxy's connections")


def _sysctls(system: System, failures: Sequence[Answer]) -> Iterator[Edit]:
    stop = failures[0].last.stop
    links = system.network.links
    used = {failure.flow.interface for failure in failures}
    used |= {trace.link for failure in failures for trace in failure.traces}
    used &= set(system.addresses)
    if stop is Stop.SOURCE_CHECK:
        yield from _relax_source_check(system, used)
    if system.snapshot.tcp_fwmark_accept:
        yield commands.disable_fwmark_accept(system)
    if stop is Stop.LOCALNET:
        yield commands.set_sysctl(system, "route_localnet", 1, used)
    if stop is Stop.NOT_FORWARDED and not failures[0].question.hop:
        yield commands.enable_forwarding(system)
    if any(link.bridge_netfilter and link.name in used for link in links):
        yield commands.disable_bridge_netfilter(system)
        yield commands.limit_bridge_netfilter(system, failures[0].flow.interface)


def _relax_source_check(system: System, used: set[str]) -> Iterator[Edit]:
    links = [link for link in system.network.links if link.name in system.addresses]
    for name, number in (("src_valid_mark", 0), ("rp_filter", 2), ("rp_filter", 0)):
        if interfaces := {link.name for link in links if getattr(link, name)}:
            yield commands.set_sysctl(system, name, number, interfaces & used)
            yield commands.set_sysctl(system, name, number, interfaces)


def _routing(system: System, failure: Answer) -> Iterator[Edit]:
    last = failure.last
    if last.mark and not system.delivers_locally(last.mark):
        known = (*system.restored_marks, *system.delivery_marks, Mark(last.mark))
        yield commands.route_locally(system, next(mark for mark in known if mark.matches(last.mark)))
    for route in system.network.routes:
        is_ordinary = route.table == LOCAL_TABLE or (route.table, route.kind) == (MAIN_TABLE, "unicast")
        is_delivery = route.kind == "local" and route.destination.covers_all
        if not is_ordinary and not is_delivery and route.destination.contains(system.family, last.destination):
            yield commands.delete_route(system, route)
    for rule in system.policy_rules:
        applies = rule.mark is None or rule.mark.matches(last.mark) != rule.inverted
        is_needed = rule.mark is not None and system.delivers_locally(rule.mark.number)
        if 0 < rule.priority < 32766 and applies and not is_needed:
            yield commands.delete_policy_rule(system, rule)


def _mangle_chain(system: System, hook: str) -> Hop:
    for table, chain in system.chains:
        base = chain.base
        if base and (base.hook, base.stage) == (hook, "before_nat") and (hook != "OUTPUT" or base.kind == "route"):
            return commands.start_of(table.name, chain.name)
    return commands.start_of("mangle", hook)


def _reattach(system: System) -> Iterator[Edit]:
    """Yield jumps from OUTPUT to chains that mark connections, but that nothing jumps to."""
    output = _mangle_chain(system, "OUTPUT")
    table = system.rules.table(output.table) or Table(output.table, ())
    for chain, rules in unused_chains(table):
        name = chain.name
        parts = {type(part) for rule in rules for part in (*rule.matches, *targets(rule))}
        is_accepted = parts.isdisjoint((Tproxy, HasSocket))  # OUTPUT refuses those two
        if SetConnectionMark in parts and is_accepted and commands.PLAIN_NAME.fullmatch(name):
            yield insert_rule(system, output, [Clause(f"-j {name}", f"jump {name}")], f"jump to {name} again")


def _return_path(system: System, mark: int) -> Iterator[Edit]:
    """Yield ways to hand replies to a proxy that connects from its client's address."""
    yield from _reattach(system)
    output = _mangle_chain(system, "OUTPUT")
    prerouting = _mangle_chain(system, "PREROUTING")
    policy_marks = (rule.mark.number for rule in system.network.policy_rules if rule.mark)
    number = next(filter(system.delivers_locally, policy_marks), mark or 1)
    transparent = Clause("-m socket --transparent", "socket transparent 1")
    foreign = Clause("-m addrtype ! --src-type LOCAL", "fib saddr type != local")
    selector = [_marked(mark)] if mark else [Clause("-o lo", "oifname lo"), foreign]
    set_mark = Clause(f"-j MARK --set-mark {number:#x}", f"meta mark set {number:#x}")
    remember = Clause(f"-j CONNMARK --set-mark {number:#x}", f"ct mark set {number:#x}")
    remembered = Clause(f"-m connmark --mark {number:#x}", f"ct mark {number:#x}")
    recall = [remembered, REPLIES, Clause("-j CONNMARK --restore-mark", "meta mark set ct mark")]
    new = Clause("-m conntrack --ctstate NEW", "ct state new")
    divert = (prerouting, [transparent, set_mark], "mark packets for the proxy's transparent sockets")
    save = (output, [*selector, remember], "mark the proxy's connections")
    save_all = (output, [new, foreign, remember], "mark connections from other hosts' addresses")
    restore = (output, recall, "restore the connection's mark on replies")
    restore_remote = (prerouting, recall, "on those from other hosts")
    for first, *others in ([divert], [save], [restore], [save, restore], [save_all, restore, restore_remote]):
        edit = insert_rule(system, *first)
        for other in others:
            edit = edit.then(insert_rule(edit.system, *other))
        yield edit if system.delivers_locally(number) else edit.then(commands.route_locally(edit.system, Mark(number)))


def for_loop(system: System, failure: Answer, culprit: Hop) -> Iterator[Edit]:
    assert failure.way and failure.recaptured
    behaviour, process = failure.way, failure.owner
    if process and system.settings.sidecar_uid is None and system.settings.sidecar_gid is None:
        for field, number in sorted(system.owner_ids, key=lambda owner: owner[0] != "uid"):
            if getattr(process, field) != number:
                yield commands.restart(system, process, f"run the proxy as {field} {number}", **{field: number})
        if system.matched_marks and not is_privileged(process):
            advice = "give the proxy CAP_NET_ADMIN, so that it can set the mark that the rules exempt"
            yield commands.restart(system, process, advice, net_admin=True)
        if traits_of(process).sets_marks and not behaviour.uses_client_address:
            yield from _marking_proxy(system, process)
    hops = failure.recaptured.hops
    marking = [hop for hop in hops_with(hops, SetMark) if hop.hook == "OUTPUT"]
    # Any other mark may choose the proxy's uplink, so skipping its rule is the last resort.
    diverting = [hop for hop in marking if system.delivers_locally(hop.mark)]
    for hop in dict.fromkeys((*diverting[:1], culprit, *marking[:1])):
        entry = next(other for other in hops if (other.hook, other.table) == (hop.hook, hop.table))
        yield from _exempt_mark(system, behaviour.onward_mark, hop, hops[: hops.index(hop)])
        yield from _exemptions(system, behaviour, hop, entry)


def _marking_proxy(system: System, process: Process) -> Iterator[Edit]:
    """Yield the proxy's own setting for each mark that a rule exempts."""
    setting = traits_of(process).mark_setting or "the mark of its connections"
    exemptions = (
        rule for rule in system.general_rules if isinstance(final_target(rule), Accept | Return) or is_own(rule)
    )
    marks = (number for rule in exemptions for match in of_kind(rule.matches, HasMark) for number in match.numbers)
    for mark in dict.fromkeys(mark for mark in marks if mark in system.matched_marks):
        if not system.delivers_locally(mark):
            yield commands.set_onward_mark(system, process, mark, f"in {process.name}, set {setting} to {mark}")


def _exempt_mark(system: System, mark: int, hop: Hop, earlier: Sequence[Hop]) -> Iterator[Edit]:
    """Yield a rule that exempts the bits of the proxy's mark which the earlier rules leave alone."""
    mask = FULL_MASK
    for target in of_kind((target for other in earlier for target in targets(other.rule)), SetMark):
        mask &= ~target.mask
    mark &= mask
    masked = Clause(f"-m mark --mark {mark:#x}/{mask:#x}", f"meta mark & {mask:#x} == {mark:#x}")
    selector = _marked(mark) if mask == FULL_MASK else masked
    if mark:
        yield insert_rule(system, hop, [selector, RETURN], "exempt the proxy's mark")


def _exemptions(system: System, proxy: ProxyModel, hop: Hop, entry: Hop) -> Iterator[Edit]:
    """Yield rules that let the proxy's connections skip ``hop``. ``entry`` is the first rule on the way to it."""
    if proxy.bind:
        source = address_clause(system, "s", proxy.bind)
        yield insert_rule(system, hop, [source, RETURN], "exempt the proxy's source address")
    if hop.hook != "OUTPUT":
        yield insert_rule(system, hop, [Clause("-i lo", "iifname lo"), RETURN], "exempt traffic on lo")
    elif proxy.uid:  # exempting root would let other programs escape
        # The kernel refuses an owner match in a chain that PREROUTING can reach.
        arriving = (step for path in system.captures for step in path.hops if step.hook != "OUTPUT")
        is_shared = any((step.table, step.chain) == (hop.table, hop.chain) for step in arriving)
        yield insert_rule(
            system, entry if is_shared else hop, [_owned_by(proxy.uid), RETURN], "exempt the proxy's user"
        )
