"""Build the EnvoyFilter and pod patch that make Istio's sidecar preserve client addresses.

Istio generates the ``virtualInbound`` listener itself and has no setting for this. The EnvoyFilter adds the
``original_src`` filter to that listener. The pod patch supplies what the filter needs: CAP_NET_ADMIN, and the rules
that return the application's replies to the proxy. A pod without those would lose all inbound traffic, so the
EnvoyFilter selects only pods that have them.
"""

from __future__ import annotations

import json
from typing import Any

from meshnet.core.model.errors import UsageError
from meshnet.core.model.names import INBOUND_MARK, SIDECAR_ID
from meshnet.core.model.spec import Spec
from meshnet.core.spec.dialects.istio_names import (
    CONFIG_ANNOTATION,
    MODE_ANNOTATION,
    ORIGINAL_SOURCE,
    PROFILE,
    PROXY_CONTAINER,
)
from meshnet.proxy.envoy.bootstrap import TYPE_URL_PREFIX
from meshnet.proxy.envoy.istio_proxy_protocol import header_filter, trust_filters

PATCH_LABEL = "meshnet/original-source"
MAX_LABEL_LENGTH = 63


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
    filter_spec: dict[str, Any] = {"configPatches": patches}
    if spec.inbound.mode == "tproxy":  # Istio itself gives these pods the capability and the rules
        for patch in patches:
            patch["match"]["proxy"] = {"metadata": {"INTERCEPTION_MODE": "TPROXY"}}
    else:
        filter_spec["workloadSelector"] = {"labels": _labels(spec)}
    return {
        "apiVersion": "networking.istio.io/v1alpha3",
        "kind": "EnvoyFilter",
        "metadata": {"name": f"{spec.name}-original-source"},
        "spec": filter_spec,
    }


def _patch(apply_to: str, operation: str, value: dict[str, Any]) -> dict[str, Any]:
    return {
        "applyTo": apply_to,
        "match": {"context": "SIDECAR_INBOUND", "listener": {"name": "virtualInbound"}},
        "patch": {"operation": operation, "value": value},
    }


def pod_patch(spec: Spec) -> dict[str, Any]:
    """Return a strategic merge patch for a pod's template, with the settings of its rules and of its proxy.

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
    annotations = {
        MODE_ANNOTATION: spec.inbound.mode.upper(),
        CONFIG_ANNOTATION: _proxy_config(spec),
    }
    metadata = {"annotations": annotations}
    context: dict[str, Any] = {"runAsNonRoot": False, "capabilities": {"add": ["NET_ADMIN"]}}
    if sidecar.gids:
        context["runAsGroup"] = sidecar.gids[0]
    if spec.inbound.mode == "tproxy":
        context["runAsUser"] = 0
    else:
        # In this mode, the injector copies runAsUser to istio-validation, which the kubelet then refuses to run as
        # root. This annotation makes only the proxy root.
        annotations["sidecar.istio.io/capNetBindService"] = "true"
        metadata["labels"] = _labels(spec)
    # Kubernetes requires an image, and the injector replaces "auto". Having no tag, it would be pulled at every start.
    proxy = {"name": PROXY_CONTAINER, "image": "auto", "imagePullPolicy": "IfNotPresent", "securityContext": context}
    return {"metadata": metadata, "spec": {"containers": [proxy]}}


def _labels(spec: Spec) -> dict[str, str]:
    """Return the labels by which the EnvoyFilter selects patched pods."""
    return {PATCH_LABEL: spec.name[:MAX_LABEL_LENGTH].strip("-_.")}


def _proxy_config(spec: Spec) -> str:
    """Return Istio's proxy configuration, with the variables that make the pod's rules fit the filter."""
    variables: dict[str, str] = {PROFILE: spec.profile}
    if spec.inbound.mode == "redirect":
        variables[ORIGINAL_SOURCE] = "true"
    if spec.marks.inbound != INBOUND_MARK:
        variables["ISTIO_INBOUND_TPROXY_MARK"] = str(spec.marks.inbound)
    if spec.sidecar.gids and spec.sidecar.gids[0] != SIDECAR_ID:
        variables["PROXY_GID"] = str(spec.sidecar.gids[0])  # the injector passes only the uid to the init container
    return json.dumps({"proxyMetadata": variables}, indent=2)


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
