"""Warnings about the bugs that the istio profile inherits from istio-iptables."""

from __future__ import annotations

from meshnet.core.model.spec import Spec


def known_bug_warnings(spec: Spec, *, is_injected: bool = False, fix: str = "use --profile meshnet") -> tuple[str, ...]:
    """Return a warning for each known bug that affects the spec. See docs/background/profiles.md for examples.

    ``is_injected`` says that Istio's injector wrote the pod. ``fix`` says how others select the meshnet profile.
    """
    if spec.profile != "istio" or not spec.inbound.active:
        return ()
    if is_injected:
        fix = "set MESHNET_PROFILE to meshnet in Istio's proxyMetadata"
    warnings = []
    keeps_client_address = spec.inbound.mode == "tproxy" and spec.inbound.original_source
    non_root_uids = [uid for uid in spec.sidecar.uids if uid != 0]
    # In TPROXY mode, the injector passes -u 1337 but runs the proxy as root.
    if keeps_client_address and non_root_uids and not is_injected:
        warnings.append(
            f"in TPROXY mode, Istio's rules cause a redirect loop if the sidecar runs as uid {non_root_uids[0]} "
            f"and preserves the client's address; {fix} to avoid this"
        )
    if keeps_client_address:
        warnings.append(
            "in TPROXY mode, Istio's rules make a connection hang if the client picks a source port that the sidecar "
            f"already uses in its name (port clash); {fix} to avoid this"
        )
    if spec.inbound.mode == "redirect" and len(spec.sidecar.uids) > 1:
        warnings.append(
            "in REDIRECT mode, Istio's rules only fully support one proxy uid: connections from "
            f"uid {spec.sidecar.uids[1]} to its own pod bypass the inbound listener; {fix} to intercept them"
        )
    return tuple(warnings)
