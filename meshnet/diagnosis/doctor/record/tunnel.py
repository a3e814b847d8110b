"""Explain a silent tunnel by what this host's rules do to the datagrams that carry it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.examine import diagnose_snapshot
from meshnet.diagnosis.doctor.report import Finding
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot

MAX_FLOWS = 4


def blocked_tunnel(snapshot: Snapshot, settings: PodSettings, link: str) -> Finding | None:
    """Return the fault that stops all of a tunnel's flows. Nothing ties them to ``link``, so it is only possible."""
    blocked = None
    for flow in list(dict.fromkeys(_flows(snapshot, link)))[:MAX_FLOWS]:
        errors = diagnose_snapshot(replace(snapshot, symptom=flow), settings, with_map=False).with_severity("error")
        blocked = next((error for error in errors if error.kind in ("dropped", "lost-reply")), None)
        if blocked is None:
            break
    if blocked is None:
        return None
    return replace(blocked, summary=f"possible cause, in the datagrams that carry {link}: {blocked.summary}")


def _flows(snapshot: Snapshot, link: str) -> Iterator[Symptom]:
    kind = next((device.kind for device in snapshot.interfaces if device.name == link), "")
    owner = next((device.owner for device in snapshot.tun_devices if device.name == link), None)
    if kind in ("vxlan", "geneve"):
        yield from _from_overlay_peers(snapshot)
    elif kind == "wireguard" or owner:
        yield from _sent_by(snapshot, owner)


def _from_overlay_peers(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the flow back from each peer. An overlay sends to the same port in both directions."""
    ports = {socket.port for socket in snapshot.sockets if socket.transport == "udp" and not socket.process}
    own = {(address.family, address.number) for link in snapshot.network.links for address in link.addresses}
    for sent in snapshot.traffic:
        if sent.transport == "udp" and sent.port in ports and (sent.family, sent.source) in own:
            yield Symptom(sent.family, "udp", sent.source, sent.port, source=sent.destination)


def _sent_by(snapshot: Snapshot, owner: Process | None) -> Iterator[Symptom]:
    """Yield the UDP flows of a program, or of the kernel's own sockets."""
    for socket in snapshot.connections:
        if socket.transport == "udp" and socket.outgoing and socket.process == owner:
            flow = Symptom(socket.family, "udp", socket.peer_address, socket.peer_port, socket.address, socket.uid)
            yield replace(flow, gid=owner.gid if owner else 0, source_port=socket.port, mark=socket.mark)
