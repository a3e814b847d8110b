"""Follow a recorded attempt through every local program, and judge it as a whole."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace

from meshnet.core.model.cidr import format_address
from meshnet.core.model.observed.recording import Recording, Sighting
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.fixes.advice import LIMIT_REDIRECT
from meshnet.diagnosis.doctor.fixes.keep_address import (
    AS_TRANSPARENT_PROXY,
    BEHIND_FRONT_PROXY,
    BEHIND_SIDECAR,
    TRANSPARENT_PROXIES,
    UNWRAP_HERE,
    UNWRAP_THERE,
)
from meshnet.diagnosis.doctor.record.ending import Ending as Ending
from meshnet.diagnosis.doctor.record.exchanges import PATIENCE_MILLISECONDS as PATIENCE_MILLISECONDS
from meshnet.diagnosis.doctor.record.exchanges import Packets
from meshnet.diagnosis.doctor.record.hop import SOON_MILLISECONDS as SOON_MILLISECONDS
from meshnet.diagnosis.doctor.record.hop import Link, RecordedHop
from meshnet.diagnosis.doctor.record.leg import MAX_RULES_SHOWN as MAX_RULES_SHOWN
from meshnet.diagnosis.doctor.record.lone_reply import LoneReply
from meshnet.diagnosis.doctor.record.onward import HEADER_BYTES
from meshnet.diagnosis.doctor.record.passage import format_endpoint
from meshnet.diagnosis.doctor.record.timeline import End, Step, Timeline
from meshnet.diagnosis.doctor.report import AS_ASKED, CheckedPath, RuleLocation
from meshnet.diagnosis.snapshot import Snapshot

MAX_DEPTH = 8
MAX_ALTERNATIVES = 8
MAX_HOPS_EXAMINED = 100
PASSED_BACK: tuple[End, ...] = ("no-answer", "error-answer", "wrong-protocol", "cut-short", "stalled")
"""The failures that a later leg can cause."""

# From a proxy that passed nothing on, these statuses mean that it won't.
REFUSALS = (400, 403, 408, 421, 429)
NOT_FOUND = 404


@dataclass(frozen=True, slots=True)
class FailedLeg:
    """A proxy's own connection, and how it ended."""

    symptom: Symptom
    ending: Ending


@dataclass(frozen=True, slots=True)
class Followed:
    """The result of following a recorded attempt through all of its legs.

    ``path`` is the headline, made only of what was seen.
    """

    timeline: Timeline
    culprit: RuleLocation | None = None
    path: CheckedPath | None = None
    is_answered: bool = False  # by a success, or by an application's own error such as 404
    client_port: int = 0
    failed_onward: FailedLeg | None = None
    exit_packet: Sighting | None = None
    spares_small_packets: bool = False
    request: Sighting | None = None  # the client's first packet
    departure: Sighting | None = None  # the same packet as it left this host
    reply: Sighting | None = None  # the first reply as it came in from another host


@dataclass(frozen=True, slots=True)
class _Chain:
    """The legs from one hop on. ``steps`` come after that hop's own. ``doubt`` says why the address is unknown."""

    hops: tuple[RecordedHop, ...]
    ending: Ending
    steps: tuple[Step, ...] = ()
    doubt: str = ""

    @property
    def address(self) -> str | None:
        return None if self.doubt else self.hops[-1].source


def follow_attempt(recording: Recording, snapshot: Snapshot) -> Followed:
    """Follow the latest attempt that had time to finish."""
    packets = Packets(recording.sightings)
    attempts = packets.latest_attempts(recording.symptom, recording.milliseconds)
    if not attempts:
        return _without_request(recording, snapshot, packets)
    first = RecordedHop(recording, snapshot, packets, attempts[0])
    chain = _with_logged_reason(_Follower().follow(first))
    ending = chain.ending
    steps = [*first.steps, *chain.steps]
    if ending.has_failed:
        steps.append(Step(ending.summary, worked=False))
    elif ending.result == "works" and first.exchange.dialogue.answers and recording.symptom.transport == "tcp":
        steps.append(Step("an answer went back to the client"))
    has_arrived = not ending.has_failed or bool(chain.hops[-1].exchange.dialogue.answers)
    timeline = Timeline(
        ending.end,
        ending.result,
        ending.summary,
        tuple(steps),
        first.arrival.link if first.arrival else "",
        chain.address if has_arrived or not chain.hops[-1].is_taken else None,
        len(packets.attempts(recording.symptom)),
        "" if ending.has_failed else _address_note(chain),
    )
    is_answered = ending.result == "works" or (ending.is_proven and not chain.doubt)
    last = chain.hops[-1]
    onward = last.as_symptom() if ending.has_failed and last.ending.has_failed else None
    failed_onward = FailedLeg(onward, last.ending) if onward else None
    return Followed(
        timeline,
        ending.culprit,
        _path(recording, chain),
        is_answered,
        client_port=first.exchange.first.source_port,
        failed_onward=failed_onward,
        exit_packet=last.exit_packet,
        request=first.exchange.first,
        departure=first.departure,
        reply=first.incoming_reply,
        spares_small_packets=ending.spares_small_packets,
    )


def _without_request(recording: Recording, snapshot: Snapshot, packets: Packets) -> Followed:
    exchange = packets.first_reply(recording.symptom)
    if exchange is None:
        summary = f"no attempt was seen here in {recording.milliseconds / 1000:.0f} s"
        return Followed(Timeline("not-seen", "unknown", summary))
    leg = LoneReply(recording, snapshot, packets, exchange)
    ending = leg.ending
    if not ending.has_failed:
        return Followed(Timeline("not-seen", "unknown", ending.summary, tuple(leg.steps)))
    reply = exchange.first
    client = format_address(reply.family, reply.destination)
    server = format_endpoint(reply.family, reply.sender)
    path = CheckedPath(reply.family, "forwarded", reply.transport, client, server, "fails", remark=AS_ASKED)
    timeline = Timeline(ending.end, "fails", ending.summary, (*leg.steps, Step(ending.summary, worked=False)))
    return Followed(timeline, ending.culprit, replace(path, basis="observed"))


class _Follower:
    def __init__(self) -> None:
        self._examined = 0

    def follow(self, hop: RecordedHop) -> _Chain:
        self._examined += 1
        ending = hop.ending
        if not hop.is_taken or (ending.has_failed and ending.end not in PASSED_BACK):
            return _last(hop)
        if len(hop.earlier) >= MAX_DEPTH or self._examined > MAX_HOPS_EXAMINED:
            return _Chain((hop,), _unvouched(hop), doubt="there are too many legs to follow")
        links = hop.best_links()
        if hop.may_enter_vpn and not any(link.hop.keeps_destination() for link in links):
            return _Chain((hop,), ending, doubt=f"it went into the TUN device of {hop.program}")
        if hop.is_repeated and ending.result != "works" and any(link.hop.is_repeated for link in links):
            return _Chain((hop,), Ending("onward-failed", f"the connection came back to {hop.program}, in a loop"))
        if not any(link.is_firm for link in links) and not ending.is_proven and (unsent := hop.unsent_onward()):
            step = Step(f"{hop.program} connected onward: {unsent[0]}")
            return _Chain((hop,), _after_failure(hop, unsent[1]), (step,), "the onward connection failed")
        if not links:
            return _without_onward(hop)
        if not links[0].is_firm:
            return _with_possible_onward(hop, [link.hop for link in links])
        chains = [_join(hop, link, self.follow(link.hop)) for link in links[:MAX_ALTERNATIVES]]
        chain = max(chains, key=lambda branch: len(branch.hops))
        if len({branch.ending.result for branch in chains}) > 1:
            chain = replace(chain, ending=_unvouched(hop))
        sources = {link.hop.source for link in links[:MAX_ALTERNATIVES]}
        if len({branch.address for branch in chains}) > 1 or any(link.hop.source not in sources for link in links):
            return replace(chain, doubt=f"the leg from {hop.program} can't be told from other clients' legs")
        return chain


def _last(hop: RecordedHop) -> _Chain:
    dialogue = hop.exchange.dialogue
    doubt = ""
    if dialogue.is_for_proxy:
        doubt = f"the last leg ends at another proxy, {hop.target}"
    elif dialogue.header:
        doubt = f"{hop.server} gets a connection from {hop.source}, and may take another address from its PROXY header"
    return _Chain((hop,), hop.ending, doubt=doubt)


def _without_onward(hop: RecordedHop) -> _Chain:
    ending = hop.ending
    dialogue = hop.exchange.dialogue
    if hop.may_have_missed_onward():
        return _Chain(
            (hop,), _unvouched(hop), doubt=f"the recording could have missed a connection that {hop.program} used"
        )
    if ending.has_failed and hop.is_relay and hop.may_have_looped_back():
        return _Chain((hop,), ending, doubt=f"a connection of {hop.program} can't be told from other clients'")
    if ending.end == "no-answer" or (ending.has_failed and hop.is_relay):
        ending = replace(ending, summary=f"{ending.summary}, and it did not connect onward")
    elif hop.is_relay and dialogue.answers:
        ending = _own_answer(hop)
    chain = replace(_last(hop), ending=ending)
    if hop.is_relay and dialogue.answers and not (hop.is_known_relay or hop.is_resolver):
        return replace(chain, doubt=f"{hop.program} answered it itself, in place of the server; {LIMIT_REDIRECT}")
    return replace(chain, doubt=f"{hop.program} was not seen to pass the connection on") if hop.is_relay else chain


def _own_answer(hop: RecordedHop) -> Ending:
    """Judge the answer of a proxy that used no other leg. It may have a cache, or a backend on a Unix socket."""
    ending = hop.ending
    statuses = hop.exchange.dialogue.statuses
    code = statuses[-1].code if statuses else 0
    text = f"{hop.server} {ending.outcome or 'answered'}, and did not connect onward"
    if code in REFUSALS or (code == NOT_FOUND and hop.is_intercepted()):
        return Ending("error-answer", text, outcome=ending.outcome)
    if ending.result == "works" and not ending.is_proven:
        return Ending("no-fault", f"{text}, so the answer may be its own error", outcome="answered")
    return replace(ending, summary=text) if code >= 400 else ending


def _unvouched(hop: RecordedHop) -> Ending:
    """Return how a leg ended whose onward leg is unknown."""
    if not hop.may_hide_error:
        return hop.ending
    return Ending("no-fault", f"{hop.server} answered, but the answer may be its own error", outcome="answered")


def _with_possible_onward(hop: RecordedHop, others: list[RecordedHop]) -> _Chain:
    ending = _unvouched(hop)
    other = others[0]
    step = Step(f"a local program then connected: {other.flow}, and {other.ending.summary}")
    if hop.ending.result == "works" and other.ending.has_failed and not ending.is_proven:
        text = f"{hop.server} answered, but a connection that may be its own failed"
        ending = Ending("unclear", text, outcome="answered")
    doubt = f"{hop.server} sees {hop.source}, but may have passed the connection on to {other.target}"
    return _Chain((hop,), ending, (step,), doubt)


def _join(hop: RecordedHop, link: Link, rest: _Chain) -> _Chain:
    onward = link.hop
    ending = hop.ending
    doubt = rest.doubt
    verb = "passed it on over an open connection" if onward.exchange.is_reused else "connected onward"
    header = ", with a PROXY header" if onward.exchange.dialogue.header else ""
    steps = (Step(f"{hop.program} {verb}: {onward.flow}{header}"), *onward.steps[1:], *rest.steps)
    if rest.ending.has_failed:
        ending = _after_failure(hop, _with_unsent_syn(onward, rest.ending))
        doubt = "the onward connection failed"
    elif rest.ending.result == "works" and not hop.exchange.dialogue.answers:
        ending = _kept_answer(hop)
    elif rest.ending.outcome and not ending.has_failed and (ending.outcome or not ending.is_proven):
        ending = rest.ending if ending.end != "unclear" or ending.outcome else ending
    elif _has_other_size(hop, link):
        ending = _unvouched(hop)
    protocols = hop.exchange.dialogue.protocol, onward.exchange.dialogue.protocol
    is_plain = link.similarity.has_same_request or protocols[1] == "http" or onward.keeps_destination()
    if not (doubt or onward.is_taken or is_plain):
        doubt = f"the last leg ends at {onward.target}, which may be another proxy"
    return _Chain((hop, *rest.hops), ending, steps, doubt)


def _has_other_size(hop: RecordedHop, link: Link) -> bool:
    """Return whether a proxy that ends TLS gave its client much more or less than the server's answer."""
    ours = hop.exchange.dialogue
    theirs = link.hop.exchange.dialogue
    is_comparable = bool(ours.tls_answers and theirs.answers) and link.is_by_timing
    return is_comparable and abs(ours.answer_size - theirs.answer_size) > HEADER_BYTES


def _with_unsent_syn(hop: RecordedHop, failure: Ending) -> Ending:
    if hop.exchange.first.transport == "udp" or any(packet.is_on_wire for packet in hop.exchange.requests):
        return failure
    return replace(failure, summary=f"its SYN never left this host: {failure.summary}")


def _after_failure(hop: RecordedHop, failure: Ending) -> Ending:
    """Return how a leg ended whose onward leg failed."""
    own = hop.ending
    text = failure.summary if failure.end == "onward-failed" else f"the onward connection failed: {failure.summary}"
    if own.result == "works" and own.is_proven:
        return own
    if own.result == "works" and not hop.is_relay:
        return Ending("unclear", f"it answered, but {text}")
    return replace(failure, end="onward-failed", summary=text, outcome=own.outcome if own.has_failed else "")


def _kept_answer(hop: RecordedHop) -> Ending:
    """Return how a leg ended that got no answer, although its onward leg did."""
    text = f"{hop.server} got an answer, but sent none to {hop.client}"
    if hop.exchange.first.transport == "udp" and (holder := hop.reply_port_holder()):
        return Ending("reply-vanished", f"{text}; it must reply from {hop.target}, but {holder}")
    # A tunnel's own messages look like an answer, even if the client expects none.
    return replace(hop.ending, summary=text) if hop.ending.has_failed else hop.ending


def _with_logged_reason(chain: _Chain) -> _Chain:
    ending = chain.ending
    reason = next(filter(None, (hop.logged_reason() for hop in reversed(chain.hops))), "")
    first = chain.hops[0].exchange
    # The proxy also notes a reset by a client that has all that it wants.
    has_ended_it = first.first.transport == "udp" or first.dialogue.has_server_closed_first
    if not reason or ending.result == "works" or ending.is_proven or not (ending.has_failed or has_ended_it):
        return chain
    if not ending.has_failed:
        ending = Ending("onward-failed", "the connection was not passed on", outcome=ending.outcome)
    summary = f"{ending.summary}; meshnet's proxy says: {reason}"
    return replace(chain, ending=replace(ending, summary=summary))


def _address_note(chain: _Chain) -> str:
    """Say why the address that the application sees is unknown, or where an inbound client's address is lost."""
    first, last = chain.hops[0], chain.hops[-1]
    if chain.doubt:
        return f"the address at the far end is unknown: {chain.doubt}"
    client = format_address(first.exchange.first.family, first.exchange.first.source)
    if _direction(first) != "inbound" or last.source == client:
        return ""
    keepers = [index for index, hop in enumerate(chain.hops) if hop.source == client or hop.exchange.dialogue.header]
    lost = chain.hops[keepers[-1] + 1 if keepers else 0]
    if lost.exchange.first.source == first.exchange.first.source:
        return f"the client's address is lost by source NAT to {lost.source}"
    proxy = lost.earlier[-1]
    if proxy.exchange.dialogue.is_for_proxy or proxy.is_resolver:  # the client asked it to connect in its own name
        return ""
    cure = _address_cure(client, lost, last)
    return f"the client's address is lost at {proxy.server}, which connects from {lost.source}. To keep it, {cure}"


def _address_cure(client: str, lost: RecordedHop, last: RecordedHop) -> str:
    """Return how the last leg can get the client's address, which is missing from the leg ``lost`` on."""
    proxy = lost.earlier[-1]
    if proxy.listener_port != proxy.exchange.first.port == lost.exchange.first.port:
        return BEHIND_SIDECAR
    is_server_here = last.is_taken and not any(packet.place for packet in last.exchange.requests)
    command = UNWRAP_HERE if is_server_here else UNWRAP_THERE
    any_address = format_endpoint(last.exchange.first.family, (0, 0)).removesuffix(":0")
    unwrap = command.format(
        udp=" --udp" if last.exchange.first.transport == "udp" else "",
        target=shlex.quote(last.target),
        listen=shlex.quote(f"{any_address}:PORT"),
        source=last.source,
    )
    cure = BEHIND_FRONT_PROXY.format(program=proxy.program, unwrap=unwrap)
    if is_server_here and lost is last and proxy.source == client and proxy.program in TRANSPARENT_PROXIES:
        return f"{AS_TRANSPARENT_PROXY.format(program=proxy.program)}. Or {cure}"
    return cure


def _direction(hop: RecordedHop) -> str:
    if hop.arrival:
        return "inbound" if hop.is_for_this_host() else "forwarded"
    return "local" if hop.is_for_this_host() else "outbound"


def _path(recording: Recording, chain: _Chain) -> CheckedPath:
    symptom = recording.symptom
    first = chain.hops[0]
    last = chain.hops[-1]
    ending = chain.ending
    is_proxied = len(chain.hops) > 1 or (first.is_known_relay and bool(first.exchange.replies) and bool(chain.doubt))
    has_arrived = last.is_taken or last.exchange.first.transport == "tcp" or bool(last.exchange.replies)
    address = chain.address if has_arrived and ending.end in ("answered", "no-fault") else None
    return CheckedPath(
        symptom.family,
        _direction(first),
        symptom.transport,
        format_address(symptom.family, first.exchange.first.source),
        format_endpoint(symptom.family, (symptom.destination, symptom.port)),
        ending.result,
        proxy_port=first.listener_port if is_proxied else None,
        app_sees=address if last.is_taken else None,
        server_sees=None if last.is_taken else address,
        backend=last.target if last is not first else None,
        remark=AS_ASKED,
        basis="observed",
        outcome=ending.outcome,
        is_faultless=ending.end == "no-fault",
    )
