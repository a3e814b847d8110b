"""Check that a suitable socket is listening on each port that traffic is redirected to."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import quote

from meshnet.diagnosis.finding import Finding, RuleLocation
from meshnet.diagnosis.observed import Interception, ObservedPod
from meshnet.model.cidr import Family
from meshnet.model.sockets import ListeningSocket


def check_listeners(pod: ObservedPod) -> Iterator[Finding]:
    """Yield a finding for each redirect whose listener is missing, unreachable or misconfigured."""
    for family in pod.families:
        unique_redirects = {(redirect.port, redirect.inbound): redirect for redirect in pod.interceptions(family)}
        for redirect in unique_redirects.values():
            sockets = [socket for socket in pod.sockets if (socket.transport, socket.port) == ("tcp", redirect.port)]
            sockets = [socket for socket in sockets if family in socket.families]
            is_reachable = any(
                socket.address is None or socket.address == redirect.trace.destination for socket in sockets
            )
            if redirect.trace.end == "dropped":
                yield _dropped_finding(pod, family, redirect)
            elif not sockets:
                yield _missing_listener_finding(pod, family, redirect)
            elif not redirect.is_tproxy and not is_reachable:
                yield _wrong_address_finding(pod, family, redirect, sockets[0])
            elif redirect.is_tproxy and not any(socket.transparent for socket in sockets):
                yield _not_transparent_finding(pod, family, redirect, sockets[0])
            elif redirect.inbound and pod.keeps_client_address:
                processes = [socket.process for socket in sockets if socket.process is not None]
                if processes and not any(process.net_admin for process in processes):
                    yield Finding(
                        kind="no-net-admin",
                        family=family,
                        summary=f"{processes[0]} lacks CAP_NET_ADMIN, which it needs to preserve client IP addresses",
                        details=(
                            "the rules expect the proxy to connect from the client's address",
                            "inbound connections fail",
                        ),
                        fix="add NET_ADMIN to the capabilities of the proxy's container",
                    )


def _dropped_finding(pod: ObservedPod, family: Family, redirect: Interception) -> Finding:
    """Build the finding for packets that the kernel drops after the redirect, usually because of a sysctl."""
    link = pod.network.link(redirect.interface)
    commands = []
    if link and (link.src_valid_mark or link.rp_filter):
        sysctl = "src_valid_mark" if link.src_valid_mark else "rp_filter"
        commands = [f"sysctl -w {quote(f'net.ipv4.conf.{scope}.{sysctl}=0')}" for scope in ("all", redirect.interface)]
    return Finding(
        kind="dropped",
        family=family,
        summary=f"{redirect.direction} traffic is redirected to port {redirect.port}, but the kernel then drops it",
        details=(f"the packet {redirect.trace.reason}", f"{redirect.direction} connections time out"),
        fix="; ".join(commands) or "run meshnet explain to see the packet's path",
        culprit=_locate_redirect_rule(pod, family, redirect),
    )


def _missing_listener_finding(pod: ObservedPod, family: Family, redirect: Interception) -> Finding:
    """Build the finding for a redirect to a port where nothing listens, with the most likely cause."""
    redirect_ports = {other.port for pod_family in pod.families for other in pod.interceptions(pod_family)}
    proxy_sockets = [socket for socket in pod.sockets if socket.transport == "tcp" and socket.process in pod.proxies]
    unused_listener = next(
        (socket for socket in proxy_sockets if socket.process and socket.port not in redirect_ports), None
    )
    wrong_family_socket = next(
        (socket for socket in pod.sockets if (socket.transport, socket.port) == ("tcp", redirect.port)), None
    )
    consequence = f"every {redirect.direction} connection {'is dropped' if redirect.is_tproxy else 'is refused'}"
    location = _locate_redirect_rule(pod, family, redirect)
    if wrong_family_socket is not None:
        kind = "listener-family"
        process_name = wrong_family_socket.process or "a process"
        evidence = f"{process_name} listens on that port for IPv{wrong_family_socket.family} only"
        fix = f"bind the listener to {_wildcard_address(family)}:{redirect.port}"
    elif unused_listener is not None:
        kind = "wrong-port"
        evidence = f"{unused_listener.process} listens on {unused_listener}"
        fix = f"make the proxy listen on port {redirect.port}, or change the rules to port {unused_listener.port}"
    else:
        kind = "no-proxy"
        evidence = "no proxy is running in this namespace"
        if pod.proxies:
            kind = "no-listener"
            evidence = f"{pod.proxies[0]} is running but does not listen on that port"
        fix = f"make sure that the proxy is running and listening on port {redirect.port}; check its log for errors"
    summary = f"{redirect.direction} traffic is redirected to port {redirect.port}, where nothing listens"
    return Finding(kind, family, summary, (evidence, consequence), fix, location)


def _wrong_address_finding(
    pod: ObservedPod, family: Family, redirect: Interception, socket: ListeningSocket
) -> Finding:
    """Build the finding for a listener that has the right port but is bound to the wrong address."""
    is_loopback = socket.address in (0x7F000001, 1)  # 127.0.0.1 or ::1
    bound_to = "loopback" if is_loopback else str(socket)
    destination = "the address of the incoming interface" if redirect.inbound else "localhost"
    return Finding(
        kind="listener-address",
        family=family,
        summary=f"the proxy's listener on port {redirect.port} is bound to {bound_to} only",
        details=(
            f"{redirect.direction} traffic is redirected to {destination}",
            f"every {redirect.direction} connection is refused",
        ),
        fix=f"bind the listener to all addresses: 0.0.0.0:{redirect.port} and [::]:{redirect.port}",
        culprit=_locate_redirect_rule(pod, family, redirect),
    )


def _not_transparent_finding(
    pod: ObservedPod, family: Family, redirect: Interception, socket: ListeningSocket
) -> Finding:
    """Build the finding for a TPROXY listener without IP_TRANSPARENT."""
    return Finding(
        kind="not-transparent",
        family=family,
        summary=f"the proxy's listener on port {redirect.port} isn't transparent",
        details=(
            f"TPROXY requires IP_TRANSPARENT, which is not set on the socket {socket}",
            f"{redirect.direction} connections are dropped",
        ),
        fix="set 'transparent: true' on Envoy's listener, and run the proxy with CAP_NET_ADMIN",
        culprit=_locate_redirect_rule(pod, family, redirect),
    )


def _locate_redirect_rule(pod: ObservedPod, family: Family, redirect: Interception) -> RuleLocation:
    return pod.rule_context(family).locate_rule(redirect.hop.table, redirect.hop.chain, redirect.hop.number)


def _wildcard_address(family: Family) -> str:
    return "0.0.0.0" if family == 4 else "[::]"  # noqa: S104 (only used in a message)
