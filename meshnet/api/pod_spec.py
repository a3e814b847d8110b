"""Find the spec in a pod's manifest, whether an init container or the CNI plugin writes the pod's rules."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from meshnet.cni.plugin.spec_annotation import MAX_LENGTH, SPEC_ANNOTATION, parse_spec_annotation
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import SPEC_VARIABLE
from meshnet.core.model.spec import Profile, Spec
from meshnet.core.model.text import printable
from meshnet.core.spec.dialects.istio import ignored_item_warnings
from meshnet.core.spec.dialects.istio_annotations import INIT_SPEC_ANNOTATION, NotIntercepted
from meshnet.core.spec.dialects.istio_names import (
    INIT_CONTAINERS,
    MESHNET_VARIABLES,
    STATUS_ANNOTATION,
    VALIDATION_CONTAINER,
)
from meshnet.core.spec.dialects.istio_options import RULE_OPTIONS
from meshnet.core.spec.dialects.load import address_facts, load_istio_pod, parse_yaml, with_file_name
from meshnet.core.spec.dialects.settings import SettingsReader
from meshnet.core.spec.load import load_text
from meshnet.init.flags import Settings, build_spec, parse_settings

Warn = Callable[[str], None]

ISTIO_IMAGE = re.compile(r"(^|/)proxyv2($|[:@])")
VARIABLE_REFERENCE = re.compile(r"\$\((\w+)\)")
HIDDEN_SPEC = "\0"
"""Stands for a MESHNET_SPEC from a ConfigMap or a Secret. No real variable can have this value."""
RULE_VARIABLES = {
    *MESHNET_VARIABLES.values(),
    *(name for option in RULE_OPTIONS for name in (option.variable, *option.extra_variables)),
}


@dataclass(frozen=True, slots=True)
class _InitContainer:
    """An init container. ``hidden_settings`` names the parts of its environment that the manifest doesn't show."""

    name: str
    image: str
    command_line: list[str]
    variables: dict[str, str]
    hidden_settings: list[str]

    @property
    def init_arguments(self) -> list[str] | None:
        """The arguments for ``meshnet-init``, or None if the container runs another program."""
        for index, word in enumerate(self.command_line):
            program = PurePosixPath(word).name
            if program == "meshnet-init":
                return self.command_line[index + 1 :]
            if program == "istio-iptables":
                return [program, *self.command_line[index + 1 :]]
        has_only_flags = bool(self.command_line) and self.command_line[0].startswith("-")
        if has_only_flags and self.name in (*INIT_CONTAINERS, VALIDATION_CONTAINER):
            return self.command_line  # the image's entry point names the program
        return None

    @property
    def writes_rules(self) -> bool:
        if self.name in INIT_CONTAINERS:
            return bool(self.command_line)
        only_validates = self.name == VALIDATION_CONTAINER or "--skip-rule-apply" in self.command_line
        return self.init_arguments is not None and not only_validates


def load_pod_spec(
    text: str,
    file_name: str,
    profile: Profile | None = None,
    warn: Warn = lambda _: None,
    *,
    plugin_profile: Profile | None = None,
) -> Spec | NotIntercepted:
    """Return the spec for a Pod manifest in YAML or JSON, or the reason why the pod is not intercepted.

    ``profile`` overrides the pod's, and ``plugin_profile`` does so only for a pod that has no spec of its own.
    ``warn`` gets each ignored setting. Raises SpecError if the manifest is invalid.
    """
    pod = parse_yaml(text, file_name, "Pod", convert_scalars=True)
    return pod_spec(pod, file_name, profile, warn, plugin_profile=plugin_profile)


def pod_spec(
    pod: Any,
    file_name: str,
    profile: Profile | None = None,
    warn: Warn = lambda _: None,
    *,
    plugin_profile: Profile | None = None,
) -> Spec | NotIntercepted:
    """Do the same as ``load_pod_spec`` for a parsed manifest. Each message starts with ``file_name``."""

    def warn_with_file_name(line: str) -> None:
        warn(f"{file_name}: {line}")

    spec = with_file_name(file_name, lambda: _explicit_spec(pod, profile, warn_with_file_name))
    return spec or load_istio_pod(pod, file_name, profile or plugin_profile, warn)


def certain_spec(pod: Any) -> Spec | None:
    """Return a pod's spec if its manifest alone decides it, and not a plugin's settings or hidden variables."""
    doubts: list[str] = []
    try:
        spec = _explicit_spec(pod, None, doubts.append)
    except SpecError:
        return None
    return None if doubts else spec


def _explicit_spec(pod: Any, profile: Profile | None, warn: Warn) -> Spec | None:
    """Return the spec from meshnet's annotations or an init container, or None if Istio's annotations decide."""
    if not isinstance(pod, dict) or (pod.get("apiVersion", "v1"), pod.get("kind", "Pod")) != ("v1", "Pod"):
        return None
    reader = SettingsReader()
    annotations = reader.get_mapping(reader.get_mapping(pod, "metadata"), "annotations", prefix="metadata.")
    pod_settings = reader.get_mapping(pod, "spec")
    entries = reader.get_list(pod_settings, "initContainers", "spec.", "containers")
    containers = [
        _read_container(reader, entry, f"spec.initContainers[{index}].")
        for index, entry in enumerate(entries)
        if isinstance(entry, dict)
    ]
    if reader.problems:
        raise SpecError(reader.problems)
    if pod_settings.get("hostNetwork") is True:
        return None

    # The plugin leaves a pod alone that writes its own rules, so those sources come first.
    if INIT_SPEC_ANNOTATION in annotations:
        return _require_profile(load_text(_init_spec_text(annotations), INIT_SPEC_ANNOTATION), profile)
    if writers := [container for container in containers if container.writes_rules]:
        return _container_spec(writers[-1], address_facts(pod), profile, warn)  # each run replaces the rules
    if SPEC_ANNOTATION in annotations:
        return _require_profile(parse_spec_annotation(annotations[SPEC_ANNOTATION]), profile)
    if STATUS_ANNOTATION in annotations:
        return None  # a plugin follows the annotations, whose defaults differ from the validation container's flags
    if validators := [container for container in containers if container.init_arguments is not None]:
        return _container_spec(validators[-1], address_facts(pod), profile, warn)
    return None


def _init_spec_text(annotations: dict[Any, Any]) -> str:
    text = annotations[INIT_SPEC_ANNOTATION]
    if not isinstance(text, str):
        raise SpecError(f"{INIT_SPEC_ANNOTATION}: expected a string: put the JSON text in quotes")
    return text


def _require_profile(spec: Spec, profile: Profile | None) -> Spec:
    if profile not in (None, spec.profile):
        raise SpecError(f"the pod has its own spec, in the {spec.profile} profile: remove --profile")
    return spec


def _read_container(reader: SettingsReader, container: dict[Any, Any], prefix: str) -> _InitContainer:
    variables: dict[str, str] = {}
    hidden_settings = ["envFrom"] if container.get("envFrom") else []
    for entry in reader.get_list(container, "env", prefix, "environment variables"):
        if not isinstance(entry, dict):
            continue
        name = str(entry.get("name"))
        if entry.get("valueFrom") is None:
            variables[name] = "" if entry.get("value") is None else str(entry["value"])
            continue
        variables.pop(name, None)  # the last definition wins, as in Kubernetes
        if name == SPEC_VARIABLE:
            variables[name] = HIDDEN_SPEC
        if name in RULE_VARIABLES:
            hidden_settings.append(f"the valueFrom of {name}")
    words = [str(word) for key in ("command", "args") for word in reader.get_list(container, key, prefix, "strings")]
    return _InitContainer(str(container.get("name")), str(container.get("image")), words, variables, hidden_settings)


def _container_spec(container: _InitContainer, facts: Facts, profile: Profile | None, warn: Warn) -> Spec:
    """Return the spec that the container builds from its arguments and variables."""
    location = f"container {printable(container.name)}"
    arguments = container.init_arguments
    if arguments is None:
        raise SpecError(
            f"{location}: cannot tell which rules its command writes: "
            "pass its flags to meshnet-init --print-spec, and use that spec instead"
        )
    warnings = [f"{name} is ignored, because only the container gets its value" for name in container.hidden_settings]
    variables = dict(container.variables)
    if container.writes_rules and ISTIO_IMAGE.search(container.image):
        for name in (*MESHNET_VARIABLES.values(), SPEC_VARIABLE):
            if variables.pop(name, ""):
                warnings.append(f"Istio's own image ignores {name}; use meshnet's image for this container")
    arguments = _expand_references(arguments, container.variables)
    try:
        settings = parse_settings(arguments, variables)
        if profile and not settings.has_spec:
            settings = parse_settings([*arguments, f"--profile={profile}"], variables)
        spec = _carried_spec(settings, profile) if settings.has_spec else build_spec(settings, facts)
    except SpecError as error:
        raise SpecError([f"{location}: {problem}" for problem in error.problems]) from None
    for warning in (*warnings, *settings.warnings, *ignored_item_warnings(settings.options)):
        warn(f"{location}: {warning}")
    return spec


def _carried_spec(settings: Settings, profile: Profile | None) -> Spec:
    """Return the spec in a container's MESHNET_SPEC. A path in a manifest is never opened on this machine."""
    if settings.spec_file or settings.spec_text == HIDDEN_SPEC:
        raise SpecError("its spec is not in the manifest: pass the spec's file instead")
    return _require_profile(load_text(settings.spec_text, SPEC_VARIABLE), profile)


def _expand_references(words: list[str], variables: dict[str, str]) -> list[str]:
    """Replace each ``$(NAME)`` with the variable's value, as the kubelet does."""
    names = [name for word in words for name in VARIABLE_REFERENCE.findall(word)]
    if sum(len(variables.get(name, "")) for name in names) > MAX_LENGTH:
        raise SpecError(f"the variables in the init container's arguments exceed {MAX_LENGTH} characters")
    return [VARIABLE_REFERENCE.sub(lambda match: variables.get(match[1], match[0]), word) for word in words]
