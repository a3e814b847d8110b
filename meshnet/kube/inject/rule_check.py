"""Choose the test connection with which a pod finds out whether the CNI plugin has loaded its rules.

The embedded proxy connects to the pod's own address in each family. With Envoy, or with a spec that doesn't intercept
such a connection, the test needs an extra rule, so inject sets ``inbound.validationPort: 15000``. Envoy tests only
IPv4, unless the spec has only IPv6. If a spec allows no test at all, inject warns.
"""

from __future__ import annotations

from meshnet.core.compiler.meaning import predict
from meshnet.core.model.cidr import LOCALHOST, parse_cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.spec import ALL, Passthrough, Spec
from meshnet.proxy.runtime.rule_check import goes_to_passthrough
from meshnet.proxy.settings import settings_from_spec

TEST_PORT = 15000
"""Envoy's admin interface has this port on 127.0.0.1, so no application can have it on 127.0.0.6."""

SOME_POD = parse_cidr("198.18.0.1").network
UNCHECKED = (
    "with this spec, the proxy can't test for the rules, so the pod gets ready even if the CNI plugin never ran; "
    "give the proxy a user in sidecar.uids, and keep inbound.port apart from outbound.port"
)


def choose_port(spec: Spec, *, is_envoy: bool) -> int | None:
    """Return a port on which the spec sends the proxy's own connections back to it, or None.

    Envoy doesn't know the pod's address, so it can use only the passthrough address.
    """
    listed = () if spec.inbound.ports == ALL else (ports.first for ports in spec.inbound.ports)
    candidates = (TEST_PORT,) if is_envoy else (spec.inbound.validation_port, TEST_PORT, *listed)
    own_ports = settings_from_spec(spec).listener_ports
    for port in candidates:
        if port is None or port in own_ports:
            continue
        if goes_to_passthrough(spec, port):
            if _redirects_passthrough(spec, port):
                return port
        elif not is_envoy and _intercepts_own_address(spec, port):
            return port
    return None


def _redirects_passthrough(spec: Spec, port: int) -> bool:
    settings = settings_from_spec(spec)
    if not settings.listens_inbound and spec.inbound.port.first in settings.listener_ports:
        return False  # the outbound listener would take it for an application's connection
    if spec.profile == "istio":
        return not any(ports.covers(port) for ports in spec.outbound.exclude_ports)
    return _reaches_proxy(spec, LOCALHOST[4].network, Passthrough().ipv4.network, port)


def _intercepts_own_address(spec: Spec, port: int) -> bool:
    depends_on_address = bool(spec.outbound.exclude_cidrs or spec.inbound.excluded_cidrs)
    return not depends_on_address and _reaches_proxy(spec, SOME_POD, SOME_POD, port)


def _reaches_proxy(spec: Spec, source: int, destination: int, port: int) -> bool:
    settings = settings_from_spec(spec)
    flow = Flow(
        "out",
        4,
        "tcp",
        source,
        destination,
        port=port,
        interface="lo",
        uid=settings.uid,
        gid=settings.gid,
        mark=spec.sidecar.mark or 0,
    )
    return predict(spec, flow).disposition == "inbound-proxy"
