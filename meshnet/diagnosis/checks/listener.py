"""Check that a suitable socket is listening on each port that traffic is redirected to."""

from __future__ import annotations

from shlex import quote

from meshnet.diagnosis.finding import Finding

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.finding import RuleLocation
    from meshnet.diagnosis.observed import Interception, ObservedPod
    from meshnet.model.cidr import Family
    from meshnet.model.sockets import ListeningSocket


def check_listeners(pod: ObservedPod) -> Iterator[Finding]:
    """Yield a finding for each redirect whose listener is missing, unreachable or misconfigured."""
    for family in pod.families:
        for redirect in {
            (redirect.port, redirect.inbound): redirect for redirect in pod.interceptions(family)
        }.values():
            sockets = [item for item in pod.sockets if (item.transport, item.port) == ("tcp", redirect.port)]
            sockets = [item for item in sockets if family in item.families]
            if redirect.trace.end == "dropped":
                yield _dropped_finding(pod, family, redirect)
            elif not sockets:
                yield _missing_listener_finding(pod, family, redirect)
            elif not redirect.is_tproxy and all(item.address not in (None, redirect.trace.to) for item in sockets):
                yield _wrong_address_finding(pod, family, redirect, sockets[0])
            elif redirect.is_tproxy and not any(item.transparent for item in sockets):
                yield _not_transparent_finding(pod, family, redirect, sockets[0])
            elif redirect.inbound and pod.keeps_client_address:
                processes = [item.process for item in sockets if item.process is not None]
                if processes and not any(process.net_admin for process in processes):
                    yield Finding(
                        "no-net-admin",
                        family,
                        f"{processes[0]} lacks CAP_NET_ADMIN, which it needs to keep the client's address",
                        ("the rules expect the proxy to connect from the client's address", "inbound connections fail"),
                        "add NET_ADMIN to the capabilities of the proxy's container",
                    )


def _dropped_finding(pod: ObservedPod, family: Family, redirect: Interception) -> Finding:
    """Build the finding for packets that the kernel drops after the redirect, usually because of a sysctl."""
    link = pod.host.link(redirect.link)
    enabled_sysctls = [
        key
        for key, is_set in (("src_valid_mark", link and link.src_valid_mark), ("rp_filter", link and link.rp_filter))
        if is_set
    ]
    commands = [
        f"sysctl -w {quote(f'net.ipv4.conf.{scope}.{enabled_sysctls[0]}=0')}"
        for scope in ("all", redirect.link)
        if enabled_sysctls
    ]
    return Finding(
        "dropped",
        family,
        f"{redirect.direction} traffic is redirected to port {redirect.port}, but the kernel then drops it",
        (f"the packet {redirect.trace.reason}", f"{redirect.direction} connections time out"),
        "; ".join(commands) or "run meshnet explain to see the packet's path",
        _locate_redirect_rule(pod, family, redirect),
    )


def _missing_listener_finding(pod: ObservedPod, family: Family, redirect: Interception) -> Finding:
    """Build the finding for a redirect to a port where nothing listens, with the most likely cause."""
    redirect_ports = {item.port for pod_family in pod.families for item in pod.interceptions(pod_family)}
    proxy_sockets = [item for item in pod.sockets if item.transport == "tcp" and item.process in pod.proxies]
    unused_listener = next((item for item in proxy_sockets if item.process and item.port not in redirect_ports), None)
    other_family = next((item for item in pod.sockets if (item.transport, item.port) == ("tcp", redirect.port)), None)
    consequence = f"every {redirect.direction} connection {'is dropped' if redirect.is_tproxy else 'is refused'}"
    location = _locate_redirect_rule(pod, family, redirect)
    if other_family is not None:
        kind, evidence = (
            "listener-family",
            f"{other_family.process or 'a process'} listens on that port for IPv{other_family.family} only",
        )
        fix = f"bind the listener to {_wildcard_address(family)}:{redirect.port}"
    elif unused_listener is not None:
        kind, evidence = "wrong-port", f"{unused_listener.process} listens on {unused_listener}"
        fix = f"make the proxy listen on port {redirect.port}, or change the rules to port {unused_listener.port}"
    else:
        kind, evidence = "no-proxy", "no proxy is running in this namespace"
        if pod.proxies:
            kind, evidence = "no-listener", f"{pod.proxies[0]} is running but does not listen on that port"
        fix = (
            f"start the proxy with a listener on port {redirect.port}, or check its log if it should already be running"
        )
    summary = f"{redirect.direction} traffic is redirected to port {redirect.port}, where nothing listens"
    return Finding(kind, family, summary, (evidence, consequence), fix, location)


def _wrong_address_finding(
    pod: ObservedPod, family: Family, redirect: Interception, socket: ListeningSocket
) -> Finding:
    """Build the finding for a listener that is bound to a different address than REDIRECT sends traffic to."""
    loopback = socket.address in (0x7F000001, 1)  # 127.0.0.1 or ::1
    return Finding(
        "listener-address",
        family,
        f"the proxy's listener on port {redirect.port} is bound to {'loopback' if loopback else socket} only",
        (
            f"{redirect.direction} traffic is redirected to the address of the interface that it arrived on",
            f"every {redirect.direction} connection is refused",
        ),
        f"bind the listener to all addresses: 0.0.0.0:{redirect.port} and [::]:{redirect.port}",
        _locate_redirect_rule(pod, family, redirect),
    )


def _not_transparent_finding(
    pod: ObservedPod, family: Family, redirect: Interception, socket: ListeningSocket
) -> Finding:
    """Build the finding for a TPROXY listener without IP_TRANSPARENT."""
    return Finding(
        "not-transparent",
        family,
        f"the proxy's listener on port {redirect.port} isn't transparent",
        (
            f"TPROXY requires IP_TRANSPARENT, which is not set on the socket {socket}",
            f"{redirect.direction} connections are dropped",
        ),
        "set transparent: true on Envoy's listener, and run the proxy with CAP_NET_ADMIN",
        _locate_redirect_rule(pod, family, redirect),
    )


def _locate_redirect_rule(pod: ObservedPod, family: Family, redirect: Interception) -> RuleLocation:
    return pod.check_context(family).locate_rule(redirect.hop.table, redirect.hop.chain, redirect.hop.number)


def _wildcard_address(family: Family) -> str:
    return "0.0.0.0" if family == 4 else "[::]"  # noqa: S104 (only used in a message)
