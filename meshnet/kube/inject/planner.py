"""Decide what each pod gets, from its earlier injection, the flags and its annotations, in rising priority.

The earlier options are read from the pod itself (``record.py``), so pods from 0.2.0 keep theirs.

The kubelet starts one init container a second, and a start-up probe costs another second. So a hook waits for the
proxy, and the proxy loads its own rules if it has NET_ADMIN anyway (``cli/pod.py``). The proxy must not listen before
its imports are done, or a busy node's liveness probe kills it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from meshnet.cni.plugin import pod_sysctls
from meshnet.core.model.errors import UsageError
from meshnet.core.model.spec import Spec
from meshnet.kube.inject.containers import READY_PORT, Additions, build_additions
from meshnet.kube.inject.options import NAMES, Options, annotated_values
from meshnet.kube.inject.record import earlier_options, option_entries
from meshnet.kube.inject.resources import choose_resources
from meshnet.kube.inject.spec_edits import Edits, edit_spec, intercepts
from meshnet.kube.objects import Object, probed_ports
from meshnet.proxy.envoy.bootstrap import EnvoyOptions, options_from_spec
from meshnet.proxy.envoy.unsupported import bootstrap_warnings
from meshnet.proxy.ignored_settings import sidecar_warnings
from meshnet.proxy.settings import DEFAULT_FLOWS, MAX_CONNECTIONS


class Planner:
    """Decides what inject adds to each pod.

    ``flags`` has the values from the command line, by the names of the flags. None resets an option.
    """

    def __init__(self, flags: Mapping[str, Any]) -> None:
        self._flags = flags
        self._built: dict[tuple[Options, frozenset[int]], tuple[Additions, Edits]] = {}

    def additions_for(self, pod: Object, bare_pod: Object, annotations: Object) -> Additions:
        """``bare_pod`` is ``pod`` without its earlier injection. Raises UsageError or SpecError."""
        earlier = Options()
        if not self._flags.keys() >= set(NAMES):
            earlier = earlier_options(pod, needs_spec="spec" not in self._flags)
        kept = earlier.overridden(self._flags)
        options = kept.with_values(annotated_values(annotations))
        key = (options, probed_ports(bare_pod) if options.proxy_protocol else frozenset())
        if key not in self._built:
            self._built[key] = _build(*key)
        additions, replaced = self._built[key]
        resources = choose_resources(bare_pod, dict(options.tunables))
        containers = [container | ({"resources": resources} if resources else {}) for container in additions.containers]
        record = option_entries(kept, replaced)
        if options.cni:
            record[pod_sysctls.RECORD_KEY] = list(pod_sysctls.mark_sysctls(bare_pod))
        return replace(additions, containers=containers, record=record)


def _build(options: Options, ports: frozenset[int]) -> tuple[Additions, Edits]:
    if not options.image and not (options.envoy and options.cni):
        raise UsageError("--image is missing", "build scripts/Containerfile, push it, and pass its name with --image")
    if (options.http or options.http2 or options.tcp) and not options.envoy:
        hint = "omit them: the embedded proxy needs no list of ports"
        raise UsageError("--http, --http2 and --tcp need --envoy", hint)
    if not options.bind_to_lo and not options.envoy:
        raise UsageError("--no-bind-to-lo needs --envoy", "omit it")
    spec, replaced = edit_spec(options, ports)
    envoy = _envoy_options(spec, options) if options.envoy else None
    additions = build_additions(
        spec, options.image, cni=options.cni, envoy_image=options.envoy, envoy=envoy, limits=options.limits
    )
    return replace(additions, warnings=(*additions.warnings, *_warnings(spec, envoy, options.limits))), replaced


def _envoy_options(spec: Spec, options: Options) -> EnvoyOptions:
    limit = int(options.limits.get("max-connections", 0)) or None
    return options_from_spec(
        spec, options.http, options.tcp, http2=options.http2, bind_to_lo=options.bind_to_lo, max_connections=limit
    )


def _warnings(spec: Spec, envoy: EnvoyOptions | None, limits: dict[str, str]) -> Iterator[str]:
    if envoy is None:
        if intercepts(spec.inbound, READY_PORT) and not spec.inbound.excludes_node:
            yield (
                "the spec intercepts the proxy's liveness probe, which then queues with other connections and can fail "
                f"under load; add {READY_PORT} to inbound.excludePorts"
            )
        connections = int(limits.get("max-connections", MAX_CONNECTIONS))
        per_client = int(limits.get("max-per-client", MAX_CONNECTIONS))
        yield from sidecar_warnings(spec, connections, per_client, int(limits.get("max-flows", DEFAULT_FLOWS)))
        return
    yield from bootstrap_warnings(spec, envoy)
    for name in limits:
        if name != "max-connections":
            yield f"{name} has no effect with Envoy; remove the annotation, or add --reset {name}"
