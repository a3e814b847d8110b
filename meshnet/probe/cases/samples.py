"""Choose the ports, addresses and ids that probes use."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import matches_interface as matches_interface
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Spec

T = TypeVar("T")

MAX_SAMPLES = 24
"""The maximum number of entries to probe from one list. Longer lists are sampled."""

PREFERRED_PORTS: tuple[int, ...] = (80, 8080, 9080, 7070, 3306, *range(20000, 20100))

FIRST_APP_ID = 54321
"""The first uid and gid to try for the simulated application."""


def sidecar_identities(spec: Spec) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield (label, Flow fields) for each uid, gid and mark that identifies the sidecar."""
    sidecar = spec.sidecar
    yield from ((f"uid {uid}", {"uid": uid}) for uid in sidecar.uids)
    yield from ((f"gid {gid}", {"gid": gid}) for gid in sidecar.gids)
    if sidecar.mark is not None:
        yield f"mark {sidecar.mark:#x}", {"mark": sidecar.mark}


def return_path_senders(intent: Intent) -> dict[str, dict[str, Any]]:
    """Return the Flow fields of each kind of process that the return path serves, by a label for it."""
    senders: dict[str, dict[str, Any]] = {f"proxy {label}": ids for label, ids in sidecar_identities(intent.sidecar)}
    if intent.return_path is None or not intent.return_path.for_anyone:
        return senders
    for spec in intent.captures:
        for capture in spec.proxy:
            selector = capture.selector
            if selector.users:
                uid, _ = selector.users[0]
                senders[f"proxy uid {uid}"] = {"uid": uid}
            if selector.groups:
                gid, _ = selector.groups[0]
                senders[f"proxy gid {gid}"] = {"gid": gid}
            if selector.marks and not selector.transports:
                mark = selector.marks[0].number
                senders[f"proxy mark {mark:#x}"] = {"mark": mark}
    anyone = "another proxy" if senders else "proxy"
    senders[anyone] = {}
    return senders


def candidate_addresses(cidr: Cidr) -> Iterable[int]:
    """Return addresses to try: every address of a small CIDR, or a few arbitrary addresses of a large CIDR."""
    size: int = cidr.last - cidr.network + 1
    arbitrary_offsets = (7, 1, 0, 9, size // 2 + 3, 11, 13, size - 2)
    offsets = arbitrary_offsets if size > 16 else range(size)
    return (cidr.network + offset for offset in offsets if 0 <= offset < size)


def find_unused_id(spec: Spec, reserved_ids: set[int]) -> int:
    """Return a number that the simulated application can use as its uid and gid.

    It is never in ``reserved_ids``. If possible, it is also outside the spec's uid ranges.
    """
    excluded_ranges = [ids for entry in spec.outbound.exclude_users for ids in entry.uids]
    excluded_ranges += [ids for ids in spec.outbound.users if not isinstance(ids, str)]
    candidates = [number for number in range(FIRST_APP_ID, FIRST_APP_ID + 1000) if number not in reserved_ids]
    for number in candidates:
        if not any(ids.covers(number) for ids in excluded_ranges):
            return number
    return candidates[0]


def find_unlisted_port(spec: Spec) -> int:
    """Return a port that the spec doesn't mention, to test the default behaviour. Falls back to port 80."""
    port_lists = [
        spec.inbound.exclude_ports,
        spec.outbound.exclude_ports,
        spec.outbound.ports,
        spec.outbound.loopback_ports,
        spec.routing.reply_ports,
        () if spec.inbound.udp_ports == "*" else spec.inbound.udp_ports,
        () if spec.inbound.udp_port is None else (spec.inbound.udp_port,),
    ]
    port_lists += [entry.ports for entry in spec.outbound.exclude_users if entry.ports != "*"]
    if spec.inbound.ports != "*":
        port_lists.append(spec.inbound.ports)
    reserved: set[int | None] = {
        spec.outbound.port,
        spec.outbound.udp_port,
        spec.dns.port,
        spec.inbound.tunnel_port,
        53,
    }
    for port in PREFERRED_PORTS + tuple(range(1, 65536)):
        is_mentioned = any(entry.covers(port) for port_list in port_lists for entry in port_list)
        if not is_mentioned and port not in reserved and not spec.inbound.port.covers(port):
            return port
    return PREFERRED_PORTS[0]


def boundary_ports(ports: Sequence[PortRange]) -> tuple[int, ...]:
    """Return the first and last port of each range, without duplicates. At most ``MAX_SAMPLES`` ranges are used."""
    return tuple(dict.fromkeys(port for entry in sample(ports) for port in (entry.first, entry.last)))


def sample(entries: Sequence[T], count: int = MAX_SAMPLES) -> tuple[T, ...]:
    """Return at most ``count`` evenly spaced entries, including the first and the last."""
    if len(entries) <= count:
        return tuple(entries)
    step = (len(entries) - 1) / (count - 1)
    return tuple(entries[round(index * step)] for index in range(count))
