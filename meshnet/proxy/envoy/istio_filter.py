"""Build the EnvoyFilter and pod patch that make Istio's sidecar preserve client addresses.

Istio generates the ``virtualInbound`` listener itself and has no setting for this. The EnvoyFilter adds the
``original_src`` filter to that listener. The pod patch grants CAP_NET_ADMIN, which the filter needs.
"""

from __future__ import annotations

from typing import Any

from meshnet.core.model.errors import UsageError
from meshnet.core.model.spec import Spec
from meshnet.proxy.envoy.bootstrap import TYPE_URL_PREFIX
from meshnet.proxy.envoy.istio_proxy_protocol import header_filter, trust_filters


def envoyfilter(spec: Spec) -> dict[str, Any]:
    """Return the EnvoyFilter that adds ``original_src`` to Istio's inbound listener.

    The spec must preserve client addresses, and not take them from X-Forwarded-For. Raises UsageError otherwise.
    """
    _check_spec_supported(spec)
    config = {
        "@type": TYPE_URL_PREFIX + "extensions.filters.listener.original_src.v3.OriginalSrc",
        "bind_port": False,
        "mark": spec.marks.inbound_mark.apply_to(0),  # a new socket starts with mark 0
    }
    listener_filter = {"name": "envoy.filters.listener.original_src", "typed_config": config}
    # MERGE appends to the list, so this filter runs after Istio's original_dst.
    patches = [_patch("LISTENER", "MERGE", {"listener_filters": [listener_filter]})]
    if spec.inbound.client_address == "proxy-protocol":
        # The header precedes the TLS handshake, and original_dst must overwrite the destination that it names.
        patches.append(_patch("LISTENER_FILTER", "INSERT_FIRST", header_filter()))
        network_filters = trust_filters(spec.inbound.trusted_peers)
        patches += [
            _patch("NETWORK_FILTER", "INSERT_FIRST", network_filter) for network_filter in reversed(network_filters)
        ]
    return {
        "apiVersion": "networking.istio.io/v1alpha3",
        "kind": "EnvoyFilter",
        "metadata": {"name": f"{spec.name}-original-source"},
        "spec": {"configPatches": patches},
    }


def _patch(apply_to: str, operation: str, value: dict[str, Any]) -> dict[str, Any]:
    return {
        "applyTo": apply_to,
        "match": {"context": "SIDECAR_INBOUND", "listener": {"name": "virtualInbound"}},
        "patch": {"operation": operation, "value": value},
    }


def pod_patch(spec: Spec) -> dict[str, Any]:
    """Return a strategic merge patch that sets a pod's interception mode and the proxy's security context.

    The patch runs the proxy as root, because Kubernetes makes added capabilities effective only for root. Raises
    UsageError if the spec's rules would then no longer recognise the proxy's traffic, or if ``envoyfilter`` does not
    support the spec.
    """
    _check_spec_supported(spec)
    sidecar = spec.sidecar
    if not sidecar.gids and sidecar.mark is None and 0 not in sidecar.uids:
        raise UsageError(
            "the pod patch runs the proxy as root (uid 0), which is not in sidecar.uids, "
            "so the proxy's own traffic would be intercepted",
            hint="identify the proxy by its group instead: add `sidecar.gids: [1337]` to the spec",
        )
    context: dict[str, Any] = {"runAsUser": 0, "runAsNonRoot": False, "capabilities": {"add": ["NET_ADMIN"]}}
    if sidecar.gids:
        context["runAsGroup"] = sidecar.gids[0]
    mode = "TPROXY" if spec.inbound.mode == "tproxy" else "REDIRECT"
    return {
        "metadata": {"annotations": {"sidecar.istio.io/interceptionMode": mode}},
        "spec": {"containers": [{"name": "istio-proxy", "securityContext": context}]},
    }


def _check_spec_supported(spec: Spec) -> None:
    """Raise UsageError unless the spec preserves client addresses from the connection or its PROXY header."""
    if not (spec.inbound.active and spec.inbound.original_source):
        raise UsageError(
            "no EnvoyFilter is needed: this spec does not preserve client addresses",
            hint="to preserve them, enable inbound interception and set `inbound.originalSource: true` in the spec",
        )
    if spec.inbound.client_address == "x-forwarded-for":
        raise UsageError(
            f"--envoyfilter does not support `inbound.clientAddress: {spec.inbound.client_address}`. "
            "Istio cannot enforce inbound.trustedPeers, so any host could forge a client address",
            hint="set inbound.clientAddress to proxy-protocol, or run meshnet envoy without --envoyfilter",
        )
