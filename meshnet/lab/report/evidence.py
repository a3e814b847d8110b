"""The evidence of one run, for the text report and the page."""

from collections.abc import Iterable
from typing import Any

from meshnet.lab.diagram.arrows import APPLICATION, CLIENT, SIDECAR, STEP

MAX_LOG_LINES = 20


def lane_names(record: dict[str, Any]) -> dict[str, str]:
    """Return what to call each lane of a run's diagram."""
    use = record.get("use", "sidecar")
    names = {"sidecar": (SIDECAR, APPLICATION), "front-proxy": ("proxy", "backend")}.get(use, ("proxy", "server"))
    return dict(zip((CLIENT, SIDECAR, APPLICATION), (CLIENT, *names), strict=True))


def client_lane_name(kinds_and_targets: Iterable[tuple[str, str]]) -> str:
    """Return what to call the client's lane, given a diagram's arrows. A SYN to it means that it has a server."""
    return "outside" if ("SYN", CLIENT) in kinds_and_targets else CLIENT


def format_packets(record: dict[str, Any]) -> list[str]:
    """Return the packets of one run's diagram as lines of text."""
    lines: list[str] = []
    names = lane_names(record)
    names[CLIENT] = client_lane_name((arrow["kind"], arrow["to"]) for arrow in record["arrows"])
    if record["arrows"]:
        width = max(5, *(len(arrow["interface"]) for arrow in record["arrows"]))
        lines.append(f"packets ({record['packets']} captured):")
        for arrow in record["arrows"]:
            if arrow["kind"] == STEP:
                lines.append(f"  {arrow['text']}:")
                continue
            problem = f"   <-- {arrow['problem']}" if arrow["problem"] else ""
            lanes = " > ".join(names.get(lane, lane) for lane in (arrow["from"], arrow["to"]))
            timestamp = f"{arrow['time_ms']:9.3f} ms"
            lines.append(f"  {timestamp}  {arrow['interface']:<{width}} {lanes:<24} {arrow['text']}{problem}")
        if record["omitted"]:
            lines.append(f"  ({record['omitted']} packets omitted from the middle)")
    return lines


def format_evidence(record: dict[str, Any]) -> list[str]:
    """Return one run's packets, counters, sockets, conntrack entries and logs as lines of text."""
    lines = format_packets(record)
    names = lane_names(record)
    if decoded := record.get("decoded"):
        lines += [f"first {len(decoded)} frames, decoded by scapy:", *(f"  {line}" for line in decoded)]
    sidecar = record["sidecar"]
    if sidecar["kind"] != "none":
        counts = ", ".join(f"{key} {sidecar[key]}" for key in ("inbound", "outbound", "refused", "failed"))
        lines.append(f"{names[SIDECAR]} connections: {counts}")
    for key, title in (("sockets", "sockets"), ("conntrack", "connection tracking"), ("counters", "matched rules")):
        if record[key]:
            lines += [f"{title}:", *(f"  {line}" for line in record[key])]
    for name, text in record["logs"].items():
        lines += [f"{name} log:", *(f"  {line}" for line in text.splitlines()[-MAX_LOG_LINES:])]
    return lines
