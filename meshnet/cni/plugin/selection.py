"""Decides whether a pod is intercepted, and with which spec.

A pod either has a spec in its own annotation, or is selected as by Istio's CNI plugin (see
``spec/dialects/istio_annotations``). The Kubernetes API is queried only when necessary, so that pods outside the mesh
start without delay. For the same reason, the modules that convert annotations are imported on demand.

With ``kubernetes`` configured, the runtime's annotations still decide for a pod that has ``meshnet/spec`` or no
sidecar. The agent gets no rules, and neither does a container whose ``CNI_ARGS`` lack ``K8S_POD_NAMESPACE`` or
``K8S_POD_NAME``.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from meshnet.cni.plugin import pod_sysctls
from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.essentials import essentials
from meshnet.cni.plugin.limits import Deadline, is_queued
from meshnet.cni.plugin.podinfo import SPEC_ANNOTATION, PodIdentity, manifest_from_annotations, parse_pod_identity
from meshnet.cni.protocol import BAD_CONFIG, BAD_POD_SETTINGS, Request
from meshnet.core.model.errors import CniError, SpecError
from meshnet.core.model.names import is_spec_name
from meshnet.core.model.value import rare_value, replace
from meshnet.core.spec.dialects.istio_names import ISTIO_VARIABLES, STATUS_ANNOTATION

if TYPE_CHECKING:
    from meshnet.core.model.facts import Facts
    from meshnet.core.model.spec import Profile, Spec

API_TIMEOUT_SECONDS = 3.0
"""How long to wait for the API before falling back to the annotations from the runtime."""

NOT_INJECTED = f"it has no {STATUS_ANNOTATION} annotation, so no sidecar was injected"


@rare_value
class Decision:
    """The spec for a pod, or None if it is not intercepted. ``reason`` explains the decision in the log.

    ``overrides`` has the warnings for the log: ignored settings, and the defaults that the pod has overridden. Unless
    ``dual_stack`` is None, the address families depend on it and on the pod's addresses, as in Istio.
    """

    spec: Spec | None
    reason: str
    pod: str = ""
    overrides: tuple[str, ...] = ()
    dual_stack: bool | None = None

    def spec_for(self, facts: Facts) -> Spec:
        """Return the spec to apply in a namespace with these facts."""
        assert self.spec is not None
        if self.dual_stack is None:
            return self.spec
        from meshnet.core.spec.dialects.istio import istio_families, limit_families

        return limit_families(self.spec, istio_families(facts, dual_stack=self.dual_stack))

    @classmethod
    def skip(cls, reason: str, pod: str = "") -> Decision:
        """Return the decision not to intercept a pod."""
        return cls(spec=None, reason=reason, pod=pod)


@rare_value
class Candidate:
    """A pod that may need rules. ``manifest`` has only the essentials, and is None if every pod gets the same spec.

    ``name`` becomes the name of a spec from Istio's annotations. ``source`` says where the manifest came from.
    ``mark_sysctls`` are those that the runtime will enable after ADD.
    """

    pod: str
    manifest: dict[str, Any] | None = None
    name: str = ""
    source: str = ""
    mark_sysctls: tuple[str, ...] = ()

    def decide(self, config: Config) -> Decision:
        """Return the decision for this pod. Raises CniError if its settings or the plugin's are invalid."""
        if self.manifest is None:
            spec, _ = load_configured_spec(config)
            return Decision(spec, "every pod in this network is intercepted", self.pod)
        manifest = self.manifest
        if self.name:
            manifest = manifest | {"metadata": manifest["metadata"] | {"name": self.name}}
        return decide_from_manifest(config, manifest, self.pod, self.source)


def decide(config: Config, request: Request) -> Decision:
    """Decide whether and how to intercept the container in a CNI request.

    Raises CniError if the pod's settings or the plugin's configuration are invalid, or if a required Kubernetes API
    request fails.
    """
    candidate = read_pod(config, request)
    return candidate if isinstance(candidate, Decision) else candidate.decide(config)


def read_pod(config: Config, request: Request) -> Candidate | Decision:
    """Return the pod's settings, or the decision to skip it if that needs none. Raises CniError if the API fails."""
    identity = parse_pod_identity(request)
    pod = str(identity) if identity else ""
    if identity is not None:
        if identity.namespace in config.exclude_namespaces:
            return Decision.skip(f"namespace {identity.namespace} is listed in excludeNamespaces", pod)
        # config.agent identifies meshnet's own DaemonSet pods, as "NAMESPACE/NAME-PREFIX".
        agent_namespace, _, agent_prefix = config.agent.partition("/")
        if config.kubeconfig and identity.namespace == agent_namespace and identity.name.startswith(agent_prefix):
            return Decision.skip(f"it is the meshnet agent ({config.agent})", pod)
    annotations = config.annotations
    if config.kubeconfig:
        if identity is None:
            # Tools such as podman use the same CNI configuration directory for their containers.
            return Decision.skip("not a Kubernetes pod (CNI_ARGS lacks K8S_POD_NAMESPACE or K8S_POD_NAME)")
        if SPEC_ANNOTATION not in (annotations or ()):  # that annotation says everything
            return _read_with_api(config, identity)
    if annotations is None:
        return Candidate(pod)
    return _candidate(pod, manifest_from_annotations(annotations, identity), "the annotations from the runtime")


def _candidate(pod: str, manifest: dict[str, Any], source: str) -> Candidate | Decision:
    """Return the essentials of a pod's manifest, or the decision to skip a pod that is in no mesh."""
    if _is_outside_the_mesh(manifest):
        return Decision.skip(NOT_INJECTED, pod)
    sysctls = pod_sysctls.mark_sysctls(manifest) or pod_sysctls.recorded_mark_sysctls(manifest)
    match manifest:
        case {"metadata": {"name": str(name)}} if is_spec_name(name) and SPEC_ANNOTATION not in _annotations(manifest):
            return Candidate(pod, essentials(manifest), name, source, sysctls)
    return Candidate(pod, essentials(manifest), source=source, mark_sysctls=sysctls)


def with_sysctls_from_api(config: Config, request: Request, candidate: Candidate) -> Candidate:
    """Add the sysctls of a pod whose manifest ``read_pod`` didn't fetch, if they matter and the API answers."""
    annotations = config.annotations or {}
    identity = parse_pod_identity(request)
    is_hand_written = SPEC_ANNOTATION in annotations and pod_sysctls.INJECTED_ANNOTATION not in annotations
    if not (config.kubeconfig and identity and is_hand_written):
        return candidate
    if not pod_sysctls.may_mark_arrivals(annotations[SPEC_ANNOTATION]):
        return candidate
    from meshnet.cni.kubernetes import Api

    with suppress(CniError), Deadline("fetching the pod's sysctls", API_TIMEOUT_SECONDS):
        manifest = Api(config.kubeconfig, retries=False).pod(identity.namespace, identity.name, identity.uid)
        return replace(candidate, mark_sysctls=pod_sysctls.mark_sysctls(manifest))
    return candidate


def _is_outside_the_mesh(manifest: dict[str, Any]) -> bool:
    """Return whether the manifest certainly has no annotation of a mesh. A malformed one must be reported instead."""
    metadata = manifest.get("metadata")
    if manifest.get("kind", "Pod") != "Pod" or not isinstance(metadata, dict):
        return False
    annotations = metadata.get("annotations", {})
    if not isinstance(annotations, dict):
        return False
    return not any(key == STATUS_ANNOTATION or key.startswith("meshnet/") for key in annotations)


def _annotations(manifest: dict[str, Any]) -> dict[str, Any]:
    match manifest:
        case {"metadata": {"annotations": dict(annotations)}}:
            return annotations
    return {}


def _read_with_api(config: Config, identity: PodIdentity) -> Candidate | Decision:
    """Fetch the pod's manifest from the Kubernetes API.

    Some container runtimes pass the pod's annotations to the plugin. These are used to skip pods without a sidecar
    early, and as a fallback if the API request fails.
    """
    pod = str(identity)
    annotations = config.annotations
    if annotations and STATUS_ANNOTATION not in annotations:
        return Decision.skip(NOT_INJECTED, pod)
    source = "the pod's manifest"
    if not annotations:  # there is no fallback, so let API errors propagate
        return _candidate(pod, _fetch_manifest(config, identity), source)
    try:
        with Deadline("fetching the pod's manifest", API_TIMEOUT_SECONDS):
            manifest = _fetch_manifest(config, identity)
    except CniError as error:
        manifest = manifest_from_annotations(annotations, identity)
        source = f"its annotations alone ({error})"
    return _candidate(pod, manifest, source)


def _fetch_manifest(config: Config, identity: PodIdentity) -> dict[str, Any]:
    from meshnet.cni.kubernetes import Api  # loads ssl, which a static spec doesn't need

    # In a queue, retries would hold up the pods that need no API. The runtime repeats a failed request anyway.
    api = Api(config.kubeconfig, retries=not is_queued())
    return api.pod(identity.namespace, identity.name, identity.uid)


def decide_from_manifest(config: Config, manifest: dict[str, Any], pod: str, source: str) -> Decision:
    """Decide whether to intercept a pod, and with which spec.

    ``source`` describes where the manifest came from, for the log. Raises CniError if the pod's settings or the
    defaults are invalid.
    """
    annotations = _annotations(manifest)
    try:
        if SPEC_ANNOTATION not in annotations:
            return _decide_for_istio(config, manifest, pod, f"based on {source}")
        return _decide_for_own_spec(manifest, annotations[SPEC_ANNOTATION], pod)
    except SpecError as error:
        raise CniError(BAD_POD_SETTINGS, f"{pod or 'the pod'}: {error}", "\n".join(error.problems)) from None


def decide_for_running_pod(
    config: Config, manifest: dict[str, Any], pod: str, recorded_spec: dict[str, Any] | None
) -> Decision:
    """Decide which rules a running pod should have. ``recorded_spec`` is the one that ADD applied, if any.

    Up to 0.6.0, ADD ignored a pod's MESHNET_ variables. If the record shows that, they are ignored here too, so that an
    upgrade doesn't make the pod count as broken.
    """
    source = "the pod's manifest"
    without_variables = essentials(manifest, ISTIO_VARIABLES)
    if recorded_spec is not None and without_variables != essentials(manifest):
        from meshnet.core.spec.load import load_data

        applied = load_data(recorded_spec, "recorded spec")
        with suppress(CniError):  # the defaults may be valid only with the pod's variables
            earlier = decide_from_manifest(config, without_variables, pod, source)
            if earlier.spec and _has_same_meshnet_options(earlier.spec, applied):
                return earlier
    return decide_from_manifest(config, manifest, pod, source)


def _has_same_meshnet_options(spec: Spec, applied: Spec) -> bool:
    """Return whether two specs agree in the fields that MESHNET_ variables set."""
    from meshnet.core.spec.dialects.istio import limit_families

    inbound = limit_families(spec, applied.families).inbound
    return (
        spec.profile == applied.profile
        and inbound.original_source == applied.inbound.original_source
        and inbound.connect_to == applied.inbound.connect_to
        and inbound.exclude_sources == applied.inbound.exclude_sources
    )


def _decide_for_own_spec(manifest: dict[str, Any], text: object, pod: str) -> Decision:
    """Decide from the pod's own spec. Its proxy has the same one, so no defaults apply. Raises SpecError."""
    from meshnet.cni.plugin.spec_annotation import parse_spec_annotation
    from meshnet.core.spec.dialects.istio_annotations import why_no_plugin_rules

    if reason := why_no_plugin_rules(manifest):
        return Decision.skip(reason, pod)
    return Decision(parse_spec_annotation(text), f"based on its {SPEC_ANNOTATION} annotation alone", pod)


def _decide_for_istio(config: Config, manifest: dict[str, Any], pod: str, reason: str) -> Decision:
    """Decide from Istio's annotations and the defaults in ``config.interception``. Raises SpecError or CniError."""
    from meshnet.core.spec.dialects.istio_annotations import (
        NotIntercepted,
        explicit_fields,
        is_dual_stack_pod,
        pod_warnings,
        spec_from_pod,
    )

    defaults = None
    default_profile: Profile = "istio"
    if config.interception:
        defaults, default_fields = load_configured_spec(config)
        if "profile" in default_fields:
            default_profile = defaults.profile
    spec = spec_from_pod(manifest, profile=None, default_profile=default_profile)
    if isinstance(spec, NotIntercepted):
        return Decision.skip(spec.reason, pod)
    dual_stack = is_dual_stack_pod(manifest)
    if defaults is None:
        return Decision(spec, reason, pod, pod_warnings(manifest), dual_stack=dual_stack)
    from meshnet.cni.plugin.defaults import describe_overrides, with_defaults
    from meshnet.core.spec.check import find_conflicts

    pod_fields = explicit_fields(manifest)
    spec = with_defaults(spec, pod_fields, defaults)
    if problems := [f"{conflict.path}: {conflict.message}: {conflict.hint}" for conflict in find_conflicts(spec)]:
        message = f'the settings of {pod or "the pod"} conflict with the "interception" defaults in the CNI config'
        raise CniError(BAD_POD_SETTINGS, message, "\n".join(problems))
    has_default_families = "families" in default_fields - pod_fields
    overrides = (*pod_warnings(manifest), *describe_overrides(spec, pod_fields, defaults))
    return Decision(spec, reason, pod, overrides, dual_stack=None if has_default_families else dual_stack)


def load_configured_spec(config: Config) -> tuple[Spec, frozenset[str]]:
    """Return the spec in the ``interception`` setting, and its explicitly set fields, such as "inbound.port"."""
    from meshnet.core.spec.load import load_data

    try:
        spec = load_data(config.interception or {}, "interception")
    except SpecError as error:
        raise CniError(BAD_CONFIG, f"interception: {error}", "\n".join(error.problems)) from None
    return spec, frozenset(spec.source.key_lines)  # key_lines has one key per explicitly set field
