"""Verify beside a running proxy: its ports are taken, so the kernel tells which rules each packet meets.

The packets are real connections for the proxy and the application. They are closed as soon as their way is known.
"""

from __future__ import annotations

import socket
import time

from meshnet.kernel.tracing import Tracer
from meshnet.probe import craft
from meshnet.probe.flows import generate_probes
from meshnet.probe.ground import Ground
from meshnet.probe.launch import ProbeClient
from meshnet.probe.trace import QUIET, redirected_to, seen, target_of
from meshnet.probe.verify import Unprobed, Verification, leads, result_of, source_ports
from meshnet.rules.extensions.reject import Reject

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from meshnet.kernel.netns import Namespace
    from meshnet.kernel.tracing import Event, RuleNumbers
    from meshnet.model.cidr import Family
    from meshnet.model.flow import Flow
    from meshnet.model.sockets import ListeningSocket
    from meshnet.model.spec import Spec
    from meshnet.probe.flows import Probe
    from meshnet.probe.verify import ProbeResult
    from meshnet.rules.ruleset import RuleSet

MOST_AT_ONCE = 64
"""Packets that are traced together: each has some ten events, and the kernel drops what nobody has read yet."""


def verify_beside(
    pod: Namespace,
    spec: Spec,
    rules: Sequence[RuleSet],
    numbers: Callable[[Family], RuleNumbers],
    sockets: Iterable[ListeningSocket],
    *,
    peer: Namespace | None = None,
    progress: Callable[[int, int], None] = lambda *_: None,
) -> Verification:
    """Probe a pod whose proxy is running. ``rules`` are those in force, with the ``numbers`` of our tables' rules, and
    ``sockets`` are those that listen in the pod."""
    craft.check()
    listening = tuple(sockets)
    results: list[ProbeResult] = []
    with Ground(pod, spec, tuple(item.family for item in rules), peer) as ground:
        wanted = generate_probes(spec, ground.scene)
        ground.lead(leads(wanted, ground))
        ports = source_ports(time.time(), {item.port for item in listening})
        for held in rules:
            for batch in _batches([probe for probe in wanted if probe.flow.family == held.family]):
                part = {next(ports): probe for probe in batch}
                events = _send(ground, held.family, part, numbers(held.family))
                results += [landed(spec, held, probe, events.get(port, []), listening) for port, probe in part.items()]
                progress(len(results), len(wanted))
        return Verification(tuple(results), tuple(Unprobed(*item) for item in ground.scene.absent))


def _batches(probes: list[Probe]) -> Iterator[list[Probe]]:
    """Yield probes that can be traced together: a ping, which has no port, is alone."""
    ported = [probe for probe in probes if probe.flow.transport != "icmp"]
    yield from (ported[start : start + MOST_AT_ONCE] for start in range(0, len(ported), MOST_AT_ONCE))
    yield from ([probe] for probe in probes if probe.flow.transport == "icmp")


def _send(ground: Ground, family: Family, part: dict[int, Probe], numbers: RuleNumbers) -> dict[int, list[Event]]:
    """Send packets, and return what the kernel tells of each, by source port."""
    wanted = f"meta l4proto {{ tcp, udp }} th sport {{ {', '.join(map(str, part))} }}"
    is_ping = any(probe.flow.transport == "icmp" for probe in part.values())
    if is_ping:
        wanted = f"{'icmp' if family == 4 else 'icmpv6'} id {next(iter(part))}"
    launched: list[ProbeClient] = []
    with ground.pod.entered(), Tracer(family, wanted, wanted, numbers) as tracing:
        try:
            for port, probe in part.items():
                if probe.flow.direction == "out":
                    launched.append(ProbeClient(probe.flow, port))
                else:
                    _inject(ground, probe.flow, port)
            events = list(tracing.events(QUIET))
        finally:
            for one in launched:
                one.close()
    if is_ping:
        return dict.fromkeys(part, events)
    found: dict[int, list[Event]] = {}
    for event in events:
        source = tracing.packets.get(event.packet, ("", ""))[0].rpartition(":")[2]
        if source:
            found.setdefault(int(source), []).append(event)
    return found


def _inject(ground: Ground, flow: Flow, port: int) -> None:
    cable = next(item for item in ground.cables if item.lane.interface == flow.interface)
    with ground.peer.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire:
        wire.bind((cable.far_link, 0))
        wire.send(craft.first_packet(flow, port, (cable.peer_mac, cable.pod_mac)))


def landed(
    spec: Spec, rules: RuleSet, probe: Probe, events: list[Event], sockets: tuple[ListeningSocket, ...]
) -> ProbeResult:
    """Return where a packet went, by the rules that it met."""
    met = seen(events, rules)
    port = redirected_to(rules, met)
    if met and isinstance(target_of(rules, met[-1]), Reject):
        return result_of(probe, "rejected")
    if any(event.verdict == "DROP" for event in events):
        return result_of(probe, "dropped")
    if port is None:
        return result_of(probe, "direct")
    known = {number: "outbound-proxy" for _, number in spec.outbound.listeners} | {spec.dns.port: "dns-proxy"}
    name = "inbound-proxy" if spec.inbound.port.covers(port) else known.get(port, f"port {port}")
    family = probe.flow.family
    taking = [item for item in sockets if item.port == port and item.transport == probe.flow.transport]
    if not any(family in item.families for item in taking):
        return result_of(probe, f"refused: nothing listens on port {port}")
    return result_of(probe, name)
