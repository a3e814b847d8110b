"""Write the rules of a spec, or the routing rules, that do to relayed traffic what another program's rules do."""

from __future__ import annotations

import json
import re
import shlex
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, product
from typing import NamedTuple

from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family, enclosing_cidr, parse_cidr
from meshnet.core.model.observed.passed_rules import MAX_TEXT
from meshnet.core.model.ports import MAX_PORT
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges
from meshnet.diagnosis.relaying.senders import Keys, format_ranges
from meshnet.diagnosis.relaying.surveys import Culprit, Survey
from meshnet.simulate.classes import FlowClass, coalesce, divide

ALL_PORTS = ((1, MAX_PORT),)
EVERYWHERE = ("0.0.0.0/0", "::/0")
PLAIN_WORD = re.compile(r"[\w./+-]+", re.ASCII)


class _Box(NamedTuple):
    """Some flows in the words of a spec. An empty part means all."""

    sources: tuple[str, ...]
    cidrs: tuple[str, ...]
    ports: tuple[str, ...]
    transports: tuple[str, ...]


def spec_rules(culprit: Culprit, surveys: Sequence[Survey]) -> list[str]:
    """Return the rules as YAML. A sender gets its own only if it is treated unlike the senders that include it."""
    by_sender: dict[Keys, list[Survey]] = {}
    for survey in surveys:
        by_sender.setdefault(survey.sender.keys, []).append(survey)
    stopped = {keys: _treatment(culprit, own) for keys, own in by_sender.items()}
    rules: list[str] = []
    for keys in sorted(by_sender, key=len, reverse=True):
        inherited = {box for wider, boxes in stopped.items() if wider < keys for box in boxes}
        including = [survey for survey in surveys if survey.sender.keys < keys]
        is_exception = stopped[keys] != inherited and _is_spared(culprit, by_sender[keys], including)
        if is_exception or stopped[keys] - inherited:
            rules += _shortest(write(culprit, keys, by_sender[keys]) for write in (_sender_rules, _with_spared_clients))
            rules += [_rule(keys, _Box((), ("any", "host"), (), ()), "direct")] if inherited else []
    return list(dict.fromkeys(rules))


def routing_commands(culprit: Culprit, surveys: Sequence[Survey]) -> list[str]:
    """Return no commands if the mark depends on something that `ip rule` can't test, such as a group."""
    marked = [survey for survey in surveys if survey.affected(culprit) and not survey.lost_link]
    keys = {survey.sender.keys for survey in marked}
    widest = [survey for survey in marked if not any(other < survey.sender.keys for other in keys)]
    has_exceptions = any(survey.sender.keys not in keys for survey in surveys)
    if has_exceptions or any(key not in ("users", "interfaces") for survey in widest for key, _ in survey.sender.keys):
        return []
    return list(dict.fromkeys(command for survey in widest for command in _routing_commands(survey, culprit)))


def _is_spared(culprit: Culprit, own: Sequence[Survey], wider: Sequence[Survey]) -> bool:
    """Return whether a sender may do what wider ones may not. Another chain may have stopped it first instead."""
    stopped = [flows for survey in wider for flows in survey.affected(culprit)]
    pairs = product((flows for survey in own for flows in survey.allowed()), stopped)
    return any(_meet(flows, other) and divide(flows.destination, other.destination)[0] for flows, other in pairs)


def _shortest(candidates: Iterable[Iterable[str]]) -> list[str]:
    return min((list(rules) for rules in candidates), key=lambda rules: sum(map(len, rules)))


def _with_spared_clients(culprit: Culprit, keys: Keys, surveys: Sequence[Survey]) -> Iterator[str]:
    """Exempt the unaffected addresses first, which is shorter for a rule against all clients but a few."""
    spared: dict[Family, Ranges] = {}
    for family, survey in {survey.firewall.family: survey for survey in surveys}.items():
        classes = (
            flows for survey in surveys if survey.firewall.family == family for flows in survey.affected(culprit)
        )
        affected = merge_ranges(pair for flows in classes for pair in flows.source)
        spared[family] = subtract_ranges(survey.clients, affected)
        if affected and spared[family]:
            yield _rule(keys, _Box(_cover(family, spared[family], affected), ("any", "host"), (), ()), "direct")
    with_spared = [survey._replace(spared=spared[survey.firewall.family]) for survey in surveys]
    yield from _sender_rules(culprit, keys, with_spared)


def _sender_rules(culprit: Culprit, keys: Keys, surveys: Sequence[Survey]) -> Iterator[str]:
    """A kill switch lets the sender out through a VPN, which may be up or down now."""
    now = [survey for survey in surveys if not survey.lost_link]
    later = [survey for survey in surveys if survey.lost_link]
    if any(lost_link for _, lost_link in _treatment(culprit, surveys)):
        yield from _denylist(culprit, keys, now)
        exits = {survey.lost_link for survey in later}
        now = later
    else:
        exits = {link for survey in now for link in survey.firewall.idle_exits(survey.affected(culprit))}
    if exits:
        yield f"{{from: {_from(keys)}, to: {_mapping({'interfaces': tuple(sorted(exits))})}, action: direct}}"
    candidates = [list(_denylist(culprit, keys, now))]
    if {survey.place(flows) for survey in now for flows in survey.affected(culprit)} == {"remote"}:
        candidates.append(list(_allowlist(culprit, keys, now)))
    yield from _shortest(candidates)


def _stopped(culprit: Culprit, surveys: Sequence[Survey]) -> list[_Box]:
    return [box for survey in surveys for box in _boxes(survey, survey.affected(culprit), survey.allowed())]


def _treatment(culprit: Culprit, surveys: Sequence[Survey]) -> set[tuple[_Box, str]]:
    """Return what is stopped, CIDR by CIDR, with the interface that must first go down, if any."""
    boxes = ((box, survey.lost_link) for survey in surveys for box in _stopped(culprit, [survey]))
    pairs = {(box._replace(cidrs=(cidr,)), link) for box, link in boxes for cidr in box.cidrs}
    return {(box, link) for box, link in pairs if not link or (box, "") not in pairs}


def _denylist(culprit: Culprit, keys: Keys, surveys: Sequence[Survey]) -> Iterator[str]:
    boxes = _stopped(culprit, surveys)
    remote = [box for box in boxes if box.cidrs != ("host",)]
    yield from (_rule(keys, box, "reject") for box in _join(box for box in boxes if box not in remote))
    # A CIDR in a spec may also have this host and the sender's neighbours, which the other rules don't close.
    listed = [parse_cidr(cidr) for box in remote for cidr in box.cidrs if cidr not in EVERYWHERE]
    subnets = (subnet for survey in surveys for subnet in survey.firewall.subnets(survey.sender.flow.interface))
    neighbours = dict.fromkeys(str(subnet) for subnet in subnets if any(cidr.covers(subnet) for cidr in listed))
    if any(divide(survey.firewall.own, Addresses.of(listed).ranges(survey.firewall.family))[0] for survey in surveys):
        yield _rule(keys, _Box((), ("host", *neighbours), (), ()), "direct")
    yield from (_rule(keys, box, "reject") for box in _join(remote))


def _allowlist(culprit: Culprit, keys: Keys, surveys: Sequence[Survey]) -> Iterator[str]:
    """Yield rules that reject every destination but the open ones, which is shorter if a firewall allows few."""
    allowed: list[_Box] = []
    rest: list[_Box] = []
    for survey in surveys:
        stopped = survey.affected(culprit)
        everywhere = ((0, Cidr(survey.firewall.family, 0, 0).last),)
        remote = (flows for flows in survey.allowed() if survey.place(flows) == "remote")
        allowed += _boxes(survey, [flows for flows in remote if any(_meet(flows, other) for other in stopped)], stopped)
        rest += _boxes(survey, [flows._replace(destination=everywhere) for flows in stopped], [])
    yield from (_rule(keys, box, "direct") for box in _join(allowed))
    yield from (_rule(keys, box, "reject") for box in _join(rest))


def _boxes(survey: Survey, classes: Sequence[FlowClass], others: Sequence[FlowClass]) -> Iterator[_Box]:
    """Yield short descriptions that include ``classes``, and none of ``others``."""
    firewall = survey.firewall
    for transport, place in product(("tcp", "udp"), ("remote", "link", "own")):
        alike = (flows for flows in classes if flows.flow.transport == transport)
        for flows in coalesce(flows for flows in alike if survey.place(flows) == place):
            rivals = (other for other in others if _meet(other, flows) and survey.place(other) == place)
            excluded = merge_ranges(pair for rival in rivals for pair in rival.destination)
            cidrs = ("host",) if place == "own" else _cover(firewall.family, flows.destination, excluded)
            ports = () if flows.port == ALL_PORTS else format_ranges(flows.port)
            yield _Box(_sources(survey, flows.source), cidrs, ports, (transport,))


def _meet(flows: FlowClass, other: FlowClass) -> bool:
    shares_ranges = divide(flows.source, other.source)[0] and divide(flows.port, other.port)[0]
    return bool(shares_ranges) and flows.flow.transport == other.flow.transport


def _sources(survey: Survey, sources: Ranges) -> tuple[str, ...]:
    others = subtract_ranges(survey.clients, merge_ranges((*sources, *survey.spared)))
    return _cover(survey.firewall.family, sources, others) if others else ()


def _cover(family: Family, ranges: Ranges, excluded: Ranges) -> tuple[str, ...]:
    """Return few and small CIDRs that have ``ranges``, and nothing of ``excluded``. A long list is cut short."""
    pending = [ranges]
    cidrs: list[str] = []
    while pending and len(cidrs) < MAX_TEXT // len("::1, "):
        part = pending.pop()
        first = part[0][0]
        last = part[-1][1]
        cidr = enclosing_cidr(family, first, ADDRESS_BITS[family] - (first ^ last).bit_length())
        position = bisect_left(excluded, cidr.network, key=lambda pair: pair[1])
        if position == len(excluded) or excluded[position][0] > cidr.last or cidr.is_single:
            cidrs.append(cidr.address if cidr.is_single else str(cidr))
        else:
            pending += reversed(divide(part, ((cidr.network, (cidr.network + cidr.last) // 2),)))
    return tuple(cidrs)


def _join(boxes: Iterable[_Box]) -> list[_Box]:
    """Join the boxes that differ only in their transport, and then those that differ only in their destinations."""
    for field in ("transports", "cidrs"):
        index = _Box._fields.index(field)
        parts: dict[tuple[tuple[str, ...], ...], list[str]] = {}
        for box in boxes:
            parts.setdefault((*box[:index], *box[index + 1 :]), []).extend(box[index])
        boxes = [_Box._make((*rest[:index], tuple(dict.fromkeys(part)), *rest[index:])) for rest, part in parts.items()]
    return list(boxes)


def _rule(keys: Keys, box: _Box, action: str) -> str:
    to = {"cidrs": () if box.cidrs == EVERYWHERE else box.cidrs, "ports": box.ports}
    parts = [f"from: {_from(keys, box.sources)}"]
    parts += [f"to: {_mapping(to)}"] if any(to.values()) else []
    parts += [f"transport: {box.transports[0]}"] if len(box.transports) == 1 else []
    return f"{{{', '.join(parts)}, action: {action}}}"


def _from(keys: Keys, sources: tuple[str, ...] = ()) -> str:
    return _mapping({**(dict(sorted(keys)) or {"users": ("*",)}), "cidrs": sources})


def _mapping(lists: dict[str, tuple[str, ...]]) -> str:
    quoted = {
        key: [word if PLAIN_WORD.fullmatch(word) else json.dumps(word) for word in words]
        for key, words in lists.items()
    }
    return "{" + ", ".join(f"{key}: [{', '.join(words)}]" for key, words in quoted.items() if words) + "}"


def _routing_commands(survey: Survey, culprit: Culprit) -> Iterator[str]:
    keys = dict(survey.sender.keys)
    command = "ip -6 rule add" if survey.firewall.family == 6 else "ip rule add"
    users = [f"uidrange {ids if '-' in ids else f'{ids}-{ids}'}" for ids in keys.get("users", ())]
    senders = users or [f"iif {shlex.quote(survey.sender.flow.interface or 'lo')}"]
    links = survey.firewall.links_of(culprit.table)
    others = [
        flows for flows, verdict in survey.classes if verdict.link and not verdict.effect and verdict.link not in links
    ]
    for box in _join(_boxes(survey, survey.affected(culprit), others)):
        selectors = (
            [f"from {cidr}" for cidr in box.sources],
            [f"to {cidr}" for cidr in box.cidrs if cidr not in EVERYWHERE],
            [f"ipproto {transport}" for transport in box.transports if len(box.transports) == 1],
            # The kernel can't route by the last port.
            [f"dport {ports}".replace(str(MAX_PORT), str(MAX_PORT - 1)) for ports in box.ports],
        )
        for words in islice(product(senders, *filter(None, selectors)), MAX_TEXT):
            yield f"{command} {' '.join(words)} table {culprit.table}"
