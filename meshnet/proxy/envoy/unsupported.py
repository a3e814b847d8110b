"""Find the settings that ``meshnet envoy`` accepts but cannot honour in its output.

Settings that only select traffic, such as exclusions, take effect in the rules and need nothing from the proxy.
"""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.spec import ALL, Inbound, Spec
from meshnet.proxy.envoy.bootstrap import EnvoyOptions
from meshnet.proxy.envoy.udp_listeners import needs_udp_addresses, udp_routes
from meshnet.proxy.ignored_settings import idle_proxy_warnings

DEFAULT = Spec()
ORIGINAL_PORT_UNSERVED = (
    "is not served: Envoy keeps the client's address but chooses another port; "
    "use `meshnet sidecar`, or HAProxy with `usesrc client`"
)
ENABLE_INBOUND = "set inbound.mode to tproxy or redirect, with at least one port in inbound.ports"


def bootstrap_warnings(spec: Spec, options: EnvoyOptions) -> Iterator[str]:
    yield from idle_proxy_warnings(spec)
    yield from _common_warnings(spec)
    if spec.dns.capture != "off":
        yield (
            "dns.capture is not served: this Envoy has no DNS listener, so captured queries fail; "
            f'run a DNS proxy on port {spec.dns.port} as the sidecar\'s user, or set dns.capture to "off"'
        )
    if spec.inbound.tunnel_port not in (None, DEFAULT.inbound.tunnel_port):
        yield (
            f"inbound.tunnelPort is not served: this Envoy does not listen on port {spec.inbound.tunnel_port}; "
            "add your own listener, or use inbound.excludePorts if the port only needs to bypass the proxy"
        )
    yield from _udp_warnings(spec, options)
    if spec.outbound.original_port:
        yield f"outbound.originalPort {ORIGINAL_PORT_UNSERVED}"
    if not spec.outbound.active and spec.outbound.port != DEFAULT.outbound.port:
        yield (
            "outbound.port has no effect: no outbound traffic is intercepted; "
            "set outbound.mode to redirect, with at least one destination in outbound.cidrs"
        )
    if not spec.inbound.active:
        is_set = {
            "inbound.port": spec.inbound.port != DEFAULT.inbound.port,
            "inbound.connectTo": spec.inbound.connect_to != DEFAULT.inbound.connect_to and not spec.inbound.udp_active,
            "passthrough": spec.passthrough != DEFAULT.passthrough,
            "--address-header": options.address_header != "nothing",
            "--access-log": options.access_log != "/dev/stdout",
        } | {f"--{declared.protocol} {declared.port}": True for declared in options.declared}
        for name in filter(is_set.get, is_set):
            yield f"{name} has no effect: no inbound traffic is intercepted; {ENABLE_INBOUND}"
    else:
        yield from _inbound_warnings(spec.inbound, options)


def host_warnings(spec: HostSpec, options: EnvoyOptions) -> Iterator[str]:
    settings = options.settings
    for listener in settings.outbound_listeners("udp"):
        yield (
            f"UDP to port {listener.port} is not served: Envoy can't learn a datagram's destination; "
            "use `meshnet sidecar`, or give the rule `transport: tcp`"
        )
    for listener in settings.outbound_listeners("tcp"):
        if listener.is_public:
            yield (
                f"Envoy closes redirected connections to any server's port {listener.port}, because it can't tell them "
                "from connections to itself; if servers use that port, choose another one, or `action: tproxy`"
            )
    if spec.proxy.original_port:
        yield f"proxy.originalPort {ORIGINAL_PORT_UNSERVED}"
    is_set = {
        "--address-header": options.address_header != "nothing",
        "--access-log": options.access_log != "/dev/stdout",
        "--udp-address": bool(options.udp_addresses),
        "--no-bind-to-lo": not options.bind_to_lo,
    } | {f"--{declared.protocol} {declared.port}": True for declared in options.declared}
    for name in filter(is_set.get, is_set):
        yield f"{name} has no effect: it is for a pod's inbound traffic, and this is a Host spec; remove it"


def envoyfilter_warnings(spec: Spec) -> Iterator[str]:
    yield from _common_warnings(spec)
    if spec.dns.capture != "off":
        yield (
            "dns.capture has no effect with --envoyfilter: the patch does not start Istio's DNS proxy; "
            'set ISTIO_META_DNS_CAPTURE to "true" in the proxy\'s metadata'
        )
    if spec.inbound.udp_active:
        yield "inbound.udpPort is not served: Istio's Envoy has no UDP listener; remove it, or omit --envoyfilter"
    if spec.inbound.connect_to != DEFAULT.inbound.connect_to:
        yield "inbound.connectTo has no effect with --envoyfilter; set defaultEndpoint in a Sidecar resource instead"
    if spec.marks.inbound != DEFAULT.marks.inbound:
        yield "marks.inbound reaches only an init container; with the CNI plugin, also set it in --interception"
    for name, setting, istio_setting in (
        ("inbound.port", spec.inbound.port, DEFAULT.inbound.port),
        ("outbound.port", spec.outbound.port, DEFAULT.outbound.port),
        ("outbound.mode", spec.outbound.mode == "tproxy", False),
        ("outbound.originalSource", spec.outbound.original_source, False),
        ("outbound.originalPort", spec.outbound.original_port, False),
        ("sidecar.mark", spec.sidecar.mark, None),
    ):
        if setting != istio_setting:
            yield unused_by_envoyfilter(name)
    dns_port = spec.dns.port if spec.dns.capture != "off" else None
    for name, port, istio_port in (
        ("inbound.tunnelPort", spec.inbound.tunnel_port, DEFAULT.inbound.tunnel_port),
        ("dns.port", dns_port, DEFAULT.dns.port),
    ):
        if port not in (None, istio_port):
            yield f"{name} has no effect with --envoyfilter: the patch does not move Istio's listener; use {istio_port}"


def unused_by_envoyfilter(name: str) -> str:
    return (
        f"{name} has no effect with --envoyfilter: Istio generates that part of the configuration; "
        "remove it, or omit --envoyfilter to configure an Envoy of your own"
    )


def _common_warnings(spec: Spec) -> Iterator[str]:
    if spec.outbound.udp_port is not None:
        yield (
            "outbound.udpPort is not served: Envoy can't learn a datagram's destination, so intercepted UDP is lost; "
            "use `meshnet sidecar`, or remove outbound.udpPort"
        )
    if spec.dns.capture == "off" and spec.dns.port != DEFAULT.dns.port:
        yield "dns.port has no effect: DNS is not captured; set dns.capture and run a DNS proxy on that port"
    if spec.inbound.active and spec.inbound.original_source and spec.passthrough != DEFAULT.passthrough:
        yield (
            "passthrough has no effect: Envoy connects from the client's address; "
            "set inbound.originalSource to false to use the passthrough addresses"
        )


def _udp_warnings(spec: Spec, options: EnvoyOptions) -> Iterator[str]:
    settings = options.settings
    unserved = "inbound.udpPort is not served"
    if options.udp_addresses and not needs_udp_addresses(settings):
        yield "--udp-address has no effect: Envoy sends no UDP to the pod's address; remove it"
    if not spec.inbound.udp_active:
        if spec.inbound.udp_port is not None:
            yield "inbound.udpPort has no effect: no inbound UDP is intercepted; set inbound.mode and inbound.udpPorts"
    elif settings.udp_mode == "tproxy":
        yield (
            f"{unserved}: with TPROXY, Envoy would answer from its own port; "
            "set inbound.mode to redirect, or use `meshnet sidecar`"
        )
    elif not all(port for _, port in settings.udp_listeners):
        yield (
            f"{unserved}: Envoy needs one listener for each port; list the ports in inbound.udpPorts and make "
            "inbound.udpPort a range of as many ports, or use `meshnet sidecar`"
        )
    else:
        served = {route.target.family for route in udp_routes(settings, options.udp_addresses)}
        missing = [f"IPv{family}" for family in settings.families if family not in served]
        if missing and needs_udp_addresses(settings) and (spec.families != "auto" or not served):
            yield f"{unserved} for {' and '.join(missing)}: Envoy needs the pod's address; pass it with --udp-address"
        if not (spec.sidecar.uids or spec.sidecar.gids):
            yield "sidecar.mark has no effect on UDP: Envoy doesn't mark those sockets; add its user to sidecar.uids"


def _inbound_warnings(inbound: Inbound, options: EnvoyOptions) -> Iterator[str]:
    http_ports = {declared.port for declared in options.declared if declared.is_http}
    for declared in options.declared:
        if remedy := _how_to_intercept(inbound, declared.port):
            yield f"--{declared.protocol} {declared.port} has no effect: the port is not intercepted; {remedy}"
    if options.access_log != "/dev/stdout" and not http_ports:
        yield "--access-log has no effect: only HTTP ports are logged; declare one with --http PORT"
    if inbound.client_address == "x-forwarded-for" and (
        inbound.ports == ALL
        or any(not http_ports.issuperset(range(ports.first, ports.last + 1)) for ports in inbound.ports)
    ):
        yield (
            "inbound.clientAddress has no effect on ports not declared as HTTP: Envoy reads no headers there; "
            "list the HTTP ports in inbound.ports and pass each to --http or --http2, or use proxy-protocol"
        )
    if inbound.client_address == "proxy-protocol":
        for family in {cidr.family for cidr in inbound.trusted_peers} - set(options.settings.families):
            yield (
                f"inbound.trustedPeers has no effect for IPv{family}: Envoy does not listen in that family; "
                f"add ipv{family} to families"
            )


def _how_to_intercept(inbound: Inbound, port: int) -> str:
    """Return the change that would make the rules intercept an inbound port, or "" if they already do."""
    if any(ports.covers(port) for ports in inbound.exclude_ports):
        return "remove it from inbound.excludePorts"
    if port == inbound.tunnel_port:
        return "set inbound.tunnelPort to another port or to null"
    if inbound.ports != ALL and not any(ports.covers(port) for ports in inbound.ports):
        return "add it to inbound.ports"
    return ""
