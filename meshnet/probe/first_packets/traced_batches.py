"""Verify a namespace that is in use, by taking the outcome of each probe (test packet) from the kernel's rule trace.

The probes end in a ``sink``, so neither a running proxy nor a real host sees them.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

from meshnet.core.kernel.netfilter.tracing import Event, RuleNumbers, Tracer
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.flow import Flow
from meshnet.probe.cases.flows import Probe
from meshnet.probe.outcomes import Judge
from meshnet.probe.results import ProbeResult
from meshnet.probe.trace import IDLE_TIMEOUT_SECONDS
from meshnet.probe.traffic import craft, sink
from meshnet.probe.traffic.client import ProbeClient
from meshnet.probe.traffic.network import ProbeTestbed

BATCH_SIZE = 64
"""How many packets to trace at once. Each causes about ten events, and the kernel drops events if its buffer fills."""

POLL_SECONDS = 0.01


def trace_probes(
    testbed: ProbeTestbed,
    probes: Sequence[Probe],
    judge: Judge,
    rule_numbers: Callable[[Family], RuleNumbers],
    progress: Callable[[int, int], None] = lambda *_: None,
) -> tuple[ProbeResult, ...]:
    """Send the probes, and return where each one went, in the same order.

    ``rule_numbers`` returns the position of each nftables rule in its chain, for one IP family.
    ``progress`` is called with (probes done, total).
    """
    results: dict[tuple[Flow, str], ProbeResult] = {}
    ports = testbed.client_ports()
    # Policy rules can't tell forwarded probes apart that differ only in their exit, so each exit has a round.
    rounds: dict[tuple[Family, int], list[Probe]] = {}
    for probe in probes:
        rounds.setdefault((probe.flow.family, testbed.layout.index_of(probe.flow.exit)), []).append(probe)
    for (family, _), in_round in rounds.items():
        testbed.reset_routes()
        by_id = {testbed.prepare(probe, ports): probe for probe in in_round}
        senders = [(probe.flow.source, probe_id) for probe_id, probe in by_id.items()]
        reports_refusals = any(rule.id.log_group for rule in judge.rules[family].rules())
        rules = sink.sink_rules(family, senders, with_label=reports_refusals)
        tracer = Tracer(family, incoming=None, outgoing=None, inet_rule_numbers=rule_numbers(family))
        with testbed.pod.entered(), sink.probe_table(family, rules), tracer:
            for batch in _batches(by_id):
                keys = ((probe.flow, probe.stray) for probe in batch.values())
                results.update(zip(keys, _trace_batch(testbed, tracer, batch, judge), strict=True))
                progress(len(results), len(probes))
    return tuple(results[probe.flow, probe.stray] for probe in probes)


def _batches(by_id: dict[int, Probe]) -> Iterator[dict[int, Probe]]:
    """Split probes into batches. Each has at most one ping, because the trace shows ports, but not a ping's id."""
    pings = [probe_id for probe_id, probe in by_id.items() if probe.flow.transport == "icmp"]
    with_ports = [probe_id for probe_id in by_id if probe_id not in pings]
    while with_ports or pings:
        probe_ids = with_ports[:BATCH_SIZE] + pings[:1]
        del with_ports[:BATCH_SIZE]
        del pings[:1]
        yield {probe_id: by_id[probe_id] for probe_id in probe_ids}


def _trace_batch(testbed: ProbeTestbed, tracer: Tracer, batch: dict[int, Probe], judge: Judge) -> list[ProbeResult]:
    """Send probes, each with its id as the source port or ICMP id, and return their results."""
    errors = {}
    with ExitStack() as clients:
        for probe_id, probe in batch.items():
            if probe.flow.direction == "in":
                _inject(testbed, probe, probe_id)
                continue
            client = ProbeClient(probe.flow, probe_id, probe.stray)
            clients.callback(client.close)
            errors[probe_id] = client.error
            if probe.flow.transport == "tcp":  # it would send its SYN again
                client.close()
        events = _read_events(tracer, batch, judge)
    return [judge.result(probe, events[probe_id], errors.get(probe_id, "")) for probe_id, probe in batch.items()]


def _read_events(tracer: Tracer, batch: dict[int, Probe], judge: Judge) -> dict[int, list[Event]]:
    """Return each probe's events, once all probes have ended or the trace has gone quiet."""
    id_by_sender = {_sender(probe.flow, probe_id): probe_id for probe_id, probe in batch.items()}
    events: dict[int, list[Event]] = {probe_id: [] for probe_id in batch}
    # Polls are counted instead of time, so that a stall on a busy machine doesn't end the wait.
    seconds_per_poll = POLL_SECONDS * len(tracer.sources())
    idle_polls = 0
    while idle_polls * seconds_per_poll < IDLE_TIMEOUT_SECONDS:
        idle_polls += 1
        for event in tracer.events(POLL_SECONDS):
            sender, _ = tracer.packets.get(event.packet, ("", ""))
            if sender not in id_by_sender:  # NAT may have changed the source
                sender = tracer.translated.get(sender, "")
            if sender in id_by_sender:
                events[id_by_sender[sender]].append(event)
                idle_polls = 0
        if all(judge.has_ended(probe, events[probe_id]) for probe_id, probe in batch.items()):
            break
    return events


def _sender(flow: Flow, source_port: int) -> str:
    """Return a probe's source as ``Tracer.packets`` has it."""
    address = format_address(flow.family, flow.source)
    if flow.transport == "icmp":
        return address
    return f"[{address}]:{source_port}" if flow.family == 6 else f"{address}:{source_port}"


def _inject(testbed: ProbeTestbed, probe: Probe, source_port: int) -> None:
    """Send the first packet of an inbound flow from the peer namespace into the pod."""
    veth = testbed.veths[probe.link_index]
    with testbed.peer.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw_socket:
        raw_socket.bind((veth.peer_interface, 0))
        raw_socket.send(craft.first_packet(probe.flow, source_port, (veth.peer_mac, veth.pod_mac), probe.stray))
