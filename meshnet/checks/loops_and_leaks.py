"""Find proxies and resolvers whose own connections come back to them, and resolvers that bypass a rejection."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.checks.lockout import REMOTE_CLIENTS
from meshnet.core.compiler.meaning import selects
from meshnet.core.kernel import cgroups
from meshnet.core.model.captures import Capture, CaptureList, Selector
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family, format_address
from meshnet.core.model.flow import Flow, FlowTransport
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.host.combined_specs import CombinedSpecs

DNS_PORT = 53
WEB_PORT = 443
ORDINARY_ID = 1000
PLAIN_RESOLVERS = ("dnsmasq", "unbound", "named", "systemd-resolve", "coredns", "kresd", "stubby", "pihole-FTL")
"""These can't be told to mark their queries."""


def loop_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """An Interception's defaults describe a sidecar that starts later, so only its DNS capture is checked."""
    reported = set()
    for captures, capture in combined.captures():
        is_checked = capture.role == "dns-proxy" or (capture.is_proxied and captures.name in combined.hosts)
        if capture.is_own_proxy:
            continue
        if not is_checked or not any(listener.port == capture.port for listener in combined.listeners):
            continue
        for listener in combined.owned_listeners:
            is_its_listener = listener.port == capture.port and listener.transport in (
                capture.selector.transports or ()
            )
            if is_its_listener and capture.port not in reported and _loops(combined, captures, capture, listener):
                reported.add(capture.port)
                yield _describe_loop(combined, captures, capture, listener)


def _loops(combined: CombinedSpecs, captures: CaptureList, capture: Capture, listener: ListeningSocket) -> bool:
    if capture.selector.direction != "out":
        return False
    for family, destination in _destinations(capture.selector):
        port = capture.selector.ports[0][0] if capture.selector.ports else WEB_PORT
        flow = flow_of(listener, captures, family, destination, port)
        prediction = combined.predict(flow)
        if prediction.disposition == capture.role and prediction.port in (None, capture.port):
            return True
    return False


def _describe_loop(combined: CombinedSpecs, captures: CaptureList, capture: Capture, listener: ListeningSocket) -> str:
    is_dns = capture.selector.ports == ((DNS_PORT, DNS_PORT),)
    uid = listener.process.uid if listener.process else listener.uid
    field = f"proxy.users of {captures.name}" if captures.name in combined.hosts else "sidecar.uids"
    remedy = f"Add {uid} to {field}" if uid else f"Run it as a user of its own, and add that user to {field}"
    return (
        f"{'DNS' if is_dns else 'proxy'} loop: {capture.origin} sends the {'queries' if is_dns else 'connections'} of "
        f"{process_name(listener)}, which listens on port {capture.port}, back to it. {remedy}"
    )


def leak_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Loopback is not rejected by default, and the resolver there asks in its own name."""
    if not any(listener.port == DNS_PORT for listener in combined.listeners):
        return
    for captures, capture in combined.captures():
        if capture.action == "reject" and capture.selector.direction == "out":
            for listener in _leaking_resolvers(combined, captures, capture.selector):
                address = format_address(listener.family, _address(listener))
                is_host = captures.name in combined.hosts
                remedy = (
                    "Reject or redirect them in a rule with `to: {cidrs: [host], ports: [53]}` and `transport: all`"
                    if is_host
                    else "Set dns.capture to all"
                )
                place = f"{capture.origin} of {captures.name}" if is_host else capture.origin
                yield (
                    f"DNS leak: the processes that {place} rejects can still send names out through the resolver "
                    f"{process_name(listener)} on {address}. {remedy}"
                )
                break


def _leaking_resolvers(combined: CombinedSpecs, captures: CaptureList, selector: Selector) -> Iterator[ListeningSocket]:
    for listener in combined.owned_listeners:
        if listener.port != DNS_PORT:
            continue
        family = listener.family
        upstream = flow_of(listener, captures, 4, REMOTE_CLIENTS[4], DNS_PORT)
        if combined.predict(upstream).disposition != "direct":
            continue
        for outward in _flows_of_senders(selector, family, listener.transport):
            is_confined = selects(selector, outward) and combined.predict(outward).disposition != "direct"
            inward = replace(outward, source=LOCALHOST[family].network, destination=_address(listener), interface="lo")
            if is_confined and combined.predict(inward).disposition == "direct":
                yield listener


def _flows_of_senders(selector: Selector, family: Family, transport: FlowTransport) -> Iterator[Flow]:
    """Yield queries to a remote server. One end of a range may belong to the proxy, so both are tried."""
    uids = [number for pair in (selector.users or ())[:8] for number in pair] or [ORDINARY_ID]
    gids = [number for pair in (selector.groups or ())[:8] for number in pair] or [ORDINARY_ID]
    server = REMOTE_CLIENTS[family]
    query = Flow("out", family, transport, server + 1, server, port=DNS_PORT, interface="eth0")
    for cgroup in (selector.cgroups or (None,))[:8]:
        yield from (replace(query, uid=uid, gid=gid, cgroup=cgroup) for uid in uids for gid in gids)


def _destinations(selector: Selector) -> Iterator[tuple[Family, int]]:
    """Yield remote addresses that a selector may match."""
    for family, remote in REMOTE_CLIENTS.items():
        listed = selector.destinations.listed.ranges(family)[:8] if selector.destinations else ()
        for address in (remote, *(first for first, _ in listed)):
            if not LOOPBACK[family].contains(family, address):
                yield family, address


def flow_of(listener: ListeningSocket, captures: CaptureList, family: Family, destination: int, port: int) -> Flow:
    """Return a connection that the listener's process would make. A process that can set the proxy's mark does."""
    flow = Flow(
        "out", family, listener.transport, destination ^ 1, destination, port=port, interface="eth0", mark=listener.mark
    )
    process = listener.process
    may_mark = process is None or ((process.net_admin or process.net_raw) and process.name not in PLAIN_RESOLVERS)
    marks = [capture.selector.marks for capture in captures.proxy if capture.origin in ("proxy.marks", "sidecar.mark")]
    if may_mark and marks and marks[0]:
        flow = replace(flow, mark=marks[0][0].number)
    if process is None:  # what is unknown is taken to be the proxy's
        gid = next((capture.selector.groups[0][0] for capture in captures.proxy if capture.selector.groups), None)
        cgroup = next((capture.selector.cgroups[0] for capture in captures.proxy if capture.selector.cgroups), None)
        return replace(flow, uid=listener.uid, gid=gid, cgroup=cgroup)
    return replace(flow, uid=process.uid, gid=process.gid, cgroup=cgroups.of_process(process.pid))


def _address(listener: ListeningSocket) -> int:
    return listener.address or LOCALHOST[listener.family].network


def process_name(listener: ListeningSocket) -> str:
    return printable(str(listener.process)) if listener.process else f"a process of uid {listener.uid}"
