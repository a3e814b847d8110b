"""Reads the sysctls in a pod's manifest that affect its rules. The runtime sets them only after ADD."""

from __future__ import annotations

from typing import Any

from meshnet.core.spec.jsontext import decode

INJECTED_ANNOTATION = "meshnet/injected"
"""``meshnet inject`` lists the sysctls there, so that its pods need no request to the API."""

RECORD_KEY = "sysctls"
MARK_SYSCTLS = (".src_valid_mark", ".tcp_fwmark_accept", ".fwmark_reflect")
"""The endings of those that ``read_mark_sysctls`` reads from the kernel."""

MAX_SYSCTLS = 16


def mark_sysctls(manifest: dict[str, Any]) -> tuple[str, ...]:
    """Return the sysctls that a manifest enables, and that apply a packet's mark to the route back to its sender."""
    match manifest:
        case {"spec": {"securityContext": {"sysctls": list(entries)}}}:
            return _mark_names([entry.get("name") for entry in entries if _is_enabled(entry)])
    return ()


def recorded_mark_sysctls(manifest: dict[str, Any]) -> tuple[str, ...]:
    """Return those that ``meshnet inject`` found in the manifest."""
    match manifest:
        case {"metadata": {"annotations": dict(annotations)}}:
            match _decode_or_none(annotations.get(INJECTED_ANNOTATION)):
                case {"sysctls": list(names)}:
                    return _mark_names(names)
    return ()


def may_mark_arrivals(spec_text: object) -> bool:
    """Return whether a spec in JSON may use inbound TPROXY. Loading the spec would take much longer."""
    match _decode_or_none(spec_text):
        case {"inbound": {"mode": "redirect" | "off"}}:
            return False
    return True


def _is_enabled(entry: object) -> bool:
    return isinstance(entry, dict) and str(entry.get("value", "0")).strip() != "0"


def _mark_names(names: list[Any]) -> tuple[str, ...]:
    dotted = {_with_dots(name) for name in names if isinstance(name, str)}
    relevant = (name for name in dotted if name.endswith(MARK_SYSCTLS) and not name.startswith("net.ipv4.conf.lo."))
    return tuple(sorted(relevant)[:MAX_SYSCTLS])


def _with_dots(name: str) -> str:
    """Kubernetes also accepts net/ipv4/…, in which dots and slashes have swapped their roles."""
    return name.translate(str.maketrans("/.", "./")) if name.startswith("net/") else name


def _decode_or_none(text: object) -> Any:
    try:
        return decode(text) if isinstance(text, str) else None
    except ValueError:
        return None
