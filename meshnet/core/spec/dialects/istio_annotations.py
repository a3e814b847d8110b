"""Translate a Kubernetes Pod with Istio annotations to a Spec, or explain why the pod is not intercepted.

Pod selection and defaults follow Istio's CNI plugin (istio/istio, cni/pkg/plugin). Annotations are converted to
istio-iptables options, which ``dialects/istio`` then turns into a Spec.

An unknown ``traffic.sidecar.istio.io/`` annotation gets a warning, and more than 100 of them are an error. A boolean
variable with an invalid value counts as unset, although the proxy itself may read it as true.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.names import SIDECAR_AGENT_PORTS, SIDECAR_ID, is_spec_name
from meshnet.core.model.ports import parse_port
from meshnet.core.model.spec import Families, Profile, Spec
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace, value
from meshnet.core.spec import scalars
from meshnet.core.spec.dialects.istio import (
    ignored_item_warnings,
    istio_proxy_warnings,
    requested_profile,
    spec_from_options,
)
from meshnet.core.spec.dialects.istio_names import (
    CONNECT_TO,
    DISABLE_ENVOY,
    DNS,
    DUAL_STACK,
    EXCLUDE_SOURCES,
    INIT_CONTAINERS,
    INVALID_DROP,
    ISTIO_VARIABLES,
    MESHNET_VARIABLES,
    MODE_ANNOTATION,
    ORIGINAL_SOURCE,
    PROFILE,
    PROXY_CONTAINER,
    PROXY_VARIABLES,
    STATUS_ANNOTATION,
    VALIDATION_CONTAINER,
)
from meshnet.core.spec.dialects.istio_options import OptionValue, parse_go_bool
from meshnet.core.spec.dialects.settings import SettingsReader, describe_value
from meshnet.core.spec.fields import MAX_CIDRS, MAX_INTERFACES, MAX_PORTS
from meshnet.core.spec.nearest import closest_match

INIT_SPEC_ANNOTATION = "meshnet/init-spec"
"""Marks a pod from ``meshnet inject`` that writes its own rules, usually in the proxy's container."""

TRAFFIC_PREFIX = "traffic.sidecar.istio.io/"
INJECT_KEY = "sidecar.istio.io/inject"
STATUS_PORT_ANNOTATIONS = ("status.sidecar.istio.io/port", "sidecar.istio.io/statusPort")
GUEST_ANNOTATIONS = ("istio.io/reroute-virtual-interfaces", f"{TRAFFIC_PREFIX}kubevirtInterfaces")
"""The current and the older name of the same annotation. The first takes precedence."""

OPTION_BY_ANNOTATION = {
    f"{TRAFFIC_PREFIX}includeInboundPorts": "istio-inbound-ports",
    f"{TRAFFIC_PREFIX}excludeInboundPorts": "istio-local-exclude-ports",
    f"{TRAFFIC_PREFIX}includeOutboundPorts": "istio-outbound-ports",
    f"{TRAFFIC_PREFIX}excludeOutboundPorts": "istio-local-outbound-ports-exclude",
    f"{TRAFFIC_PREFIX}includeOutboundIPRanges": "istio-service-cidr",
    f"{TRAFFIC_PREFIX}excludeOutboundIPRanges": "istio-service-exclude-cidr",
    f"{TRAFFIC_PREFIX}excludeInterfaces": "istio-exclude-interfaces",
}
"""Annotations that map directly to an istio-iptables option. The others are handled individually."""

MAX_TOTAL_LENGTH = 256 * 1024
"""Limit on the combined length of the traffic annotations. It equals the Kubernetes limit for all annotations."""

MAX_SUGGESTIONS = 10
"""Limit on the unknown annotations that get a spelling suggestion. A pod may have thousands."""

MAX_UNKNOWN_ANNOTATIONS = 100
MAX_WARNINGS = 20

DEFAULTS = {"istio-inbound-ports": "*", "istio-service-cidr": "*", "istio-local-outbound-ports-exclude": "15020"}
"""Option values used when an annotation is absent. Even an empty annotation overrides its default."""

OPTIONS_BY_VARIABLE = {
    DNS: ("redirect-dns", "capture-all-dns"),
    DUAL_STACK: ("dual-stack",),
    INVALID_DROP: ("drop-invalid",),
}
"""Options set by the proxy's environment variables. Unlike istio-iptables, Istio's CNI plugin captures all DNS."""

FIELD_BY_ANNOTATION = {
    MODE_ANNOTATION: "inbound.mode",
    f"{TRAFFIC_PREFIX}includeInboundPorts": "inbound.ports",
    f"{TRAFFIC_PREFIX}excludeInboundPorts": "inbound.excludePorts",
    f"{TRAFFIC_PREFIX}includeOutboundPorts": "outbound.ports",
    f"{TRAFFIC_PREFIX}excludeOutboundPorts": "outbound.excludePorts",
    f"{TRAFFIC_PREFIX}includeOutboundIPRanges": "outbound.cidrs",
    f"{TRAFFIC_PREFIX}excludeOutboundIPRanges": "outbound.excludeCidrs",
    f"{TRAFFIC_PREFIX}excludeInterfaces": "interfaces.exclude",
    **dict.fromkeys(GUEST_ANNOTATIONS, "interfaces.guest"),
}

FIELD_BY_VARIABLE = {
    DNS: "dns.capture",
    DUAL_STACK: "families",
    INVALID_DROP: "dropInvalid",
    PROFILE: "profile",
    ORIGINAL_SOURCE: "inbound.originalSource",
    CONNECT_TO: "inbound.connectTo",
    EXCLUDE_SOURCES: "inbound.excludeSources",
}
BOOLEAN_VARIABLES = (*ISTIO_VARIABLES, ORIGINAL_SOURCE)


@value
class NotIntercepted:
    """The result for a pod that gets no rules. ``reason`` is a clause such as "it has no istio-proxy container"."""

    reason: str


def max_entries(key: str) -> int:
    """Return the maximum number of list entries for the annotation ``key``."""
    if key.endswith("Ports"):
        return MAX_PORTS
    return MAX_CIDRS if key.endswith("IPRanges") else MAX_INTERFACES


def spec_from_pod(
    pod: object, *, profile: Profile | None = "istio", families: Families = "auto", default_profile: Profile = "istio"
) -> Spec | NotIntercepted:
    """Return the spec for a parsed Pod manifest, or the reason why the pod is not intercepted.

    If ``profile`` is None, the pod's variables choose it, and ``default_profile`` applies to a pod without them.

    ``kind`` and ``apiVersion`` are optional, because the API server omits them in lists. Raises SpecError listing every
    problem.
    """
    manifest = _Manifest(pod)
    if manifest.problems:
        raise SpecError(manifest.problems)
    reason = _skip_reason(manifest)
    if manifest.problems:  # _skip_reason parses more settings, which may be invalid
        raise SpecError(manifest.problems)
    if reason:
        return NotIntercepted(reason)
    manifest.check_size_limits()
    options = dict(_collect_options(manifest))
    problems = list(manifest.problems)
    try:
        profile = profile or requested_profile(options, default_profile)
        spec = spec_from_options(options, profile=profile, families=families)
    except SpecError as error:
        problems += error.problems
    if problems:
        raise SpecError(list(dict.fromkeys(problems)))  # deduplicate: one invalid variable can affect two options
    return replace(spec, name=manifest.name or spec.name)


def pod_warnings(pod: object) -> tuple[str, ...]:
    """Return the doubtful settings of an intercepted pod. Istio starts such a pod, so they are not errors."""
    manifest = _Manifest(pod)
    manifest.refuses_injection()
    manifest.warn_of_unknown_annotations()
    lists = {option: setting for key, option in OPTION_BY_ANNOTATION.items() if (setting := manifest.annotation(key))}
    warnings = list(dict.fromkeys(manifest.warnings))[:MAX_WARNINGS]
    return (*warnings, *ignored_item_warnings(lists), *istio_proxy_warnings(manifest.meshnet_options()))


def explicit_fields(pod: object) -> frozenset[str]:
    """Return the spec fields, such as ``inbound.mode``, that the pod sets explicitly instead of using defaults."""
    manifest = _Manifest(pod)
    paths = {path for key, path in FIELD_BY_ANNOTATION.items() if manifest.has_annotation(key)}
    paths |= {path for name, path in FIELD_BY_VARIABLE.items() if manifest.proxy_env(name)}
    if manifest.parse_bool(manifest.proxy_env(ORIGINAL_SOURCE)):
        paths.add("profile")
    return frozenset(paths | manifest.explicit_id_fields())


def is_dual_stack_pod(pod: object) -> bool:
    """Return whether the pod's proxy listens on IPv6 as well as on IPv4."""
    manifest = _Manifest(pod)
    return manifest.parse_bool(manifest.proxy_env(DUAL_STACK))


def why_no_plugin_rules(pod: object) -> str:
    """Return why a CNI plugin must leave a pod alone whatever its annotations say, or "" if there is no reason."""
    return _why_no_plugin_rules(_Manifest(pod))


def _why_no_plugin_rules(pod: _Manifest) -> str:
    if pod.host_network:
        return "it uses hostNetwork, so its rules would affect the whole node"
    if init_container := next((name for name in INIT_CONTAINERS if name in pod.container_names), ""):
        return f"its {init_container} container writes the rules"
    if pod.has_annotation(INIT_SPEC_ANNOTATION):
        return f"it has a {INIT_SPEC_ANNOTATION} annotation, so it writes the rules itself"
    return ""


def _skip_reason(pod: _Manifest) -> str:
    """Return why a pod is not intercepted, or "" if it is. The checks run in the same order as in Istio's plugin."""
    if reason := _why_no_plugin_rules(pod):
        return reason
    if not pod.proxy:
        return f"it has no {PROXY_CONTAINER} container, either in containers or as a sidecar in initContainers"
    if pod.parse_bool(pod.proxy_env(DISABLE_ENVOY)):
        return f"{DISABLE_ENVOY} is true in its {PROXY_CONTAINER} container"
    if pod.proxy_type not in ("", "sidecar"):
        return f"its {PROXY_CONTAINER} is a {printable(pod.proxy_type)}, not a sidecar"
    if pod.refuses_injection():
        return f"{INJECT_KEY} is false"
    if not pod.has_annotation(STATUS_ANNOTATION):
        return f"it has no {STATUS_ANNOTATION} annotation, so no sidecar was injected"
    mode = pod.annotation(MODE_ANNOTATION)
    return f"{MODE_ANNOTATION} is NONE" if mode and mode.text == "NONE" else ""


def _collect_options(pod: _Manifest) -> Iterator[tuple[str, OptionValue]]:
    """Yield (istio-iptables option name, value) pairs for a pod. Later pairs override earlier ones."""
    for option, text in DEFAULTS.items():
        yield option, OptionValue(text, label=option)
    for key, option in OPTION_BY_ANNOTATION.items():
        if setting := pod.annotation(key):
            yield option, setting
    mode = pod.annotation(MODE_ANNOTATION)
    if mode and pod.try_parse(mode.label, mode.text, scalars.choice("REDIRECT", "TPROXY", "NONE")):
        yield "istio-inbound-interception-mode", mode
    yield "istio-local-exclude-ports", _excluded_inbound_ports(pod)
    for key in GUEST_ANNOTATIONS:
        if interfaces := pod.annotation(key):
            yield "kube-virt-interfaces", interfaces
            break
    for option, field in (("proxy-uid", "runAsUser"), ("proxy-gid", "runAsGroup")):
        yield option, pod.proxy_id(field)
    for name, options in OPTIONS_BY_VARIABLE.items():
        if setting := pod.proxy_env(name):
            yield from ((option, setting) for option in options)
    yield from pod.meshnet_options().items()


def _excluded_inbound_ports(pod: _Manifest) -> OptionValue:
    """Return the inbound ports to exclude: the annotated ports, the status port and the sidecar agent's ports."""
    annotation = pod.annotation(f"{TRAFFIC_PREFIX}excludeInboundPorts")
    ports = [item for item in annotation.text.split(",") if item.strip()] if annotation else []
    for key in STATUS_PORT_ANNOTATIONS:
        port = pod.annotation(key)
        if port and port.text != "0" and pod.try_parse(port.label, port.text, parse_port):  # 0 means no status port
            ports.append(port.text)
    agent_ports = [str(number) for number in SIDECAR_AGENT_PORTS if str(number) not in ports]
    label = annotation.label if annotation else "istio-local-exclude-ports"
    return OptionValue(",".join([*ports, *agent_ports]), label)


class _Manifest(SettingsReader):
    """The parts of a Pod manifest that affect interception. Errors are collected in ``problems``.

    ``warnings`` has the settings that are ignored, as Istio ignores them.

    The CNI plugin passes only the parts that ``cni/plugin/essentials.py`` keeps.

    ``proxy`` is the istio-proxy container, or {} if there is none, and ``proxy_path`` is its location in the manifest.
    ``proxy_type`` is "sidecar" or "router", from container arguments such as ``proxy sidecar``.
    """

    def __init__(self, pod: object) -> None:
        super().__init__()
        self.warnings: list[str] = []
        if not isinstance(pod, dict):
            self.report("", f"expected a Pod, got {describe_value(pod)}", "use a manifest with kind: Pod")
            pod = {}
        self._check_kind(pod)
        metadata = self.get_mapping(pod, "metadata")
        self._annotations = self.get_mapping(metadata, "annotations", prefix="metadata.")
        self._labels = self.get_mapping(metadata, "labels", prefix="metadata.")
        name = metadata.get("name")
        self.name = name if isinstance(name, str) and is_spec_name(name) else ""
        pod_spec = self.get_mapping(pod, "spec")
        self.host_network = pod_spec.get("hostNetwork") is True
        self._pod_security_context = self.get_mapping(pod_spec, "securityContext", prefix="spec.")
        self.container_names: list[str] = []
        self.proxy: dict[Any, Any] = {}
        self.proxy_path = ""
        self._environment: dict[str, OptionValue] = {}
        self._scan_containers(pod_spec)
        self._environment |= self._read_environment(self.proxy, self.proxy_path, PROXY_VARIABLES)
        self.proxy_type = ""
        match self.proxy.get("args"):
            case list(["proxy", proxy_type, *_]) if not str(proxy_type).startswith("-"):
                self.proxy_type = str(proxy_type)

    def has_annotation(self, key: str) -> bool:
        return key in self._annotations

    def annotation(self, key: str) -> OptionValue | None:
        return self._get_string(self._annotations, key, f"metadata.annotations[{key}]")

    def label(self, key: str) -> OptionValue | None:
        return self._get_string(self._labels, key, f"metadata.labels[{key}]")

    def proxy_env(self, name: str) -> OptionValue | None:
        """Return an environment variable of the proxy container, or None if it is unset."""
        return self._environment.get(name)

    def meshnet_options(self) -> dict[str, OptionValue]:
        """Return the options that the pod sets with MESHNET_ variables."""
        return {option: setting for option, name in MESHNET_VARIABLES.items() if (setting := self.proxy_env(name))}

    def proxy_id(self, field: str) -> OptionValue:
        """Return the proxy's ``runAsUser`` or ``runAsGroup``, as selected by ``field``.

        The container's security context overrides the pod's. If the id is 0 or unset, the result is 1337.
        """
        container_context = self.get_mapping(self.proxy, "securityContext", prefix=f"{self.proxy_path}.")
        if container_context.get(field) is not None:
            configured_id = container_context[field]
            location = f"{self.proxy_path}.securityContext.{field}"
        else:
            configured_id = self._pod_security_context.get(field)
            location = f"spec.securityContext.{field}"
        if configured_id is not None and (not isinstance(configured_id, int) or isinstance(configured_id, bool)):
            self.report(
                location, f"invalid id ({describe_value(configured_id)})", "use a number such as 1337, without quotes"
            )
            configured_id = None
        return OptionValue(str(configured_id or SIDECAR_ID), location)

    def explicit_id_fields(self) -> set[str]:
        """Return a set with "sidecar.uids" if the manifest sets runAsUser, and "sidecar.gids" if it sets runAsGroup."""
        container_context = self.get_mapping(self.proxy, "securityContext")
        spec_paths = {"runAsUser": "sidecar.uids", "runAsGroup": "sidecar.gids"}
        return {
            path
            for field, path in spec_paths.items()
            if container_context.get(field) or self._pod_security_context.get(field)
        }

    def parse_bool(self, setting: OptionValue | None) -> bool:
        """Parse a Go-style boolean. Unset and invalid values are false."""
        return bool(setting and setting.text and self.try_parse(setting.label, setting.text, parse_go_bool))

    def refuses_injection(self) -> bool:
        """Return whether ``inject`` is one of Go's spellings of false. Istio's plugin writes rules for any other."""
        label = self.label(INJECT_KEY)
        setting = label or self.annotation(INJECT_KEY)
        if setting is None:
            return False
        text = (self._labels if label else self._annotations)[INJECT_KEY]  # Istio doesn't strip it
        return self._check_bool(setting.label, text) and not parse_go_bool(text)

    def _check_bool(self, location: str, text: str) -> bool:
        """Return whether ``text`` is a boolean, and warn unless it is one or is empty."""
        try:
            return bool(text) and parse_go_bool(text) in (True, False)
        except InvalidValue:
            self._warn(location, f"{printable(text, 40)!r} is not a boolean, so it is ignored", "use true or false")
            return False

    def _warn(self, location: str, message: str, hint: str) -> None:
        self.warnings.append(f"{printable(location, 160)}: {message}; {hint}")

    def check_size_limits(self) -> None:
        """Raise SpecError if an annotation has too many entries, or the annotations are too long in total."""
        settings = {key: setting for key in FIELD_BY_ANNOTATION if (setting := self.annotation(key))}
        for key, setting in settings.items():
            entry_count = setting.text.count(",") + 1
            limit = max_entries(key)
            if entry_count > limit:
                self.report(setting.label, f"too many entries ({entry_count})", f"the limit is {limit}")
        sources = self.proxy_env(EXCLUDE_SOURCES)
        if sources and (len(sources.text) > MAX_TOTAL_LENGTH or sources.text.count(",") >= MAX_CIDRS):
            self.report(sources.label, "too long", f"the limit is {MAX_CIDRS} entries in {MAX_TOTAL_LENGTH} characters")
        total_length = sum(len(setting.text) for setting in settings.values())
        if total_length > MAX_TOTAL_LENGTH:
            longest = max(settings.values(), key=lambda setting: len(setting.text))
            message = f"traffic annotations are too long ({total_length} characters, {len(longest.text)} in this one)"
            self.report(longest.label, message, f"the limit is {MAX_TOTAL_LENGTH} in total")
        if (count := len(self._unknown_annotations())) > MAX_UNKNOWN_ANNOTATIONS:
            message = f"too many unknown traffic annotations ({count})"
            self.report("metadata.annotations", message, f"the limit is {MAX_UNKNOWN_ANNOTATIONS}")
        if self.problems:
            raise SpecError(self.problems)

    def _unknown_annotations(self) -> list[str]:
        keys = map(str, self._annotations)
        return [key for key in keys if key.startswith(TRAFFIC_PREFIX) and key not in FIELD_BY_ANNOTATION]

    def warn_of_unknown_annotations(self) -> None:
        """Warn of unknown ``traffic.sidecar.istio.io/`` annotations, so that a typo is not silently ignored."""
        known = (*OPTION_BY_ANNOTATION, *GUEST_ANNOTATIONS)
        unknown = self._unknown_annotations()
        default_hint = f"use one of {', '.join(known)}"
        for key in unknown[:MAX_SUGGESTIONS]:
            suggestion = closest_match(key, known)
            hint = f"did you mean {suggestion}?" if suggestion else default_hint
            self._warn(f"metadata.annotations[{printable(key, 80)}]", "unknown traffic annotation is ignored", hint)
        if len(unknown) > MAX_SUGGESTIONS:
            remaining = len(unknown) - MAX_SUGGESTIONS
            self._warn("metadata.annotations", f"{remaining} more unknown traffic annotations", default_hint)

    def _check_kind(self, pod: dict[Any, Any]) -> None:
        kind = pod.get("kind", "Pod")
        if kind == "Pod" and pod.get("apiVersion", "v1") != "v1":
            self.report("apiVersion", f"unknown apiVersion ({describe_value(pod['apiVersion'])})", "use v1")
        if kind == "Pod":
            return
        workload_spec = pod.get("spec")
        has_pod_template = isinstance(workload_spec, dict) and (
            "template" in workload_spec or "jobTemplate" in workload_spec
        )
        hint = "use the manifest of one of its pods (kubectl get pod -o yaml)" if has_pod_template else "use kind: Pod"
        self.report("kind", f"expected a Pod, got {describe_value(kind)}", hint)

    def _scan_containers(self, pod_spec: dict[Any, Any]) -> None:
        """Record all container names and find the proxy, which may be a regular container or a native sidecar."""
        for key in ("containers", "initContainers"):
            for index, container in enumerate(
                self.get_list(pod_spec, key, prefix="spec.", item_description="containers")
            ):
                path = f"spec.{key}[{index}]"
                if not isinstance(container, dict):
                    self.report(path, f"invalid container ({describe_value(container)})", "use a mapping with a name")
                    continue
                self.container_names.append(str(container.get("name")))
                keeps_running = key == "containers" or container.get("restartPolicy") == "Always"
                if container.get("name") == PROXY_CONTAINER and keeps_running and not self.proxy:
                    self.proxy = container
                    self.proxy_path = path
                if container.get("name") == VALIDATION_CONTAINER:  # it takes the place of the init container
                    self._environment = self._read_environment(container, path, MESHNET_VARIABLES.values())

    def _read_environment(self, container: dict[Any, Any], path: str, names: Collection[str]) -> dict[str, OptionValue]:
        """Return those of a container's environment variables that are in ``names``."""
        variables: dict[str, OptionValue] = {}
        for entry in self.get_list(container, "env", prefix=f"{path}.", item_description="environment variables"):
            if not isinstance(entry, dict) or entry.get("name") not in names:
                continue
            name = entry["name"]
            variables.pop(name, None)  # the last definition wins, as in Kubernetes
            if setting := self._read_variable(entry, f"{path}.env[{name}]"):
                variables[name] = setting
        return variables

    def _read_variable(self, entry: dict[Any, Any], location: str) -> OptionValue | None:
        """Return the value of an entry in ``env``, or None if it counts as unset."""
        is_boolean = entry["name"] in BOOLEAN_VARIABLES
        if entry.get("valueFrom") is not None:
            hint = 'use a literal value, "true" or "false"' if is_boolean else "use a literal value"
            self._warn(location, "valueFrom is ignored, because only the container gets its value", hint)
            return None
        setting = self._get_string(entry, "value", location)
        if setting is None:
            return None
        if not setting.text:
            return setting if entry["name"] in ISTIO_VARIABLES else None  # to Istio, it means false
        if is_boolean and not self._check_bool(location, setting.text):
            return None
        return setting

    def _get_string(self, parent: dict[Any, Any], key: str, location: str) -> OptionValue | None:
        """Return the string at ``parent[key]``, or None if there is none. Any other type is recorded as a problem."""
        raw_value = parent.get(key)
        if raw_value is None:
            return None
        if not isinstance(raw_value, str):
            self.report(location, f"expected a string, got {describe_value(raw_value)}", "put the value in quotes")
            return None
        return OptionValue(raw_value.strip(), location)


spec_of_pod = spec_from_pod  # deprecated
