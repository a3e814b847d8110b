"""Load scenario files. Each variant inherits the file's top-level settings and can override them."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.ports import parse_decimal
from meshnet.core.spec.decode import Decoder
from meshnet.core.spec.fields import BOOL, CGROUP, CONNECT_TO, FAMILY, ID, MAC, PORT
from meshnet.core.spec.host_fields import CONTAINER
from meshnet.core.spec.load import load_document
from meshnet.core.spec.nodes import Mapping, to_node
from meshnet.core.spec.scalars import choice
from meshnet.core.spec.shapes import Field, ScalarList, ScalarType, Section, SectionList, SingleValue
from meshnet.core.spec.tree import MAX_SIZE_MIB, parse_tree
from meshnet.lab import raw_rules, scenario
from meshnet.lab.loading import old_format
from meshnet.lab.loading.completion import complete_layout, complete_variants
from meshnet.lab.loading.spec_entry import SpecEntry
from meshnet.lab.scenario import Application, Scenario, Sidecar, Step, Variant
from meshnet.lab.testbed.topology import DEVICES, Device, Layout, Shape, parse_host
from meshnet.proxy.envoy.bootstrap import ClientHeader, DeclaredPort, Protocol

SCENARIO_DIRECTORY = Path(__file__).parents[1] / "scenarios"


def _parse_sysctl(text: str) -> tuple[str, int]:
    name, _, digits = text.partition("=")
    value = parse_decimal(digits)
    if value is None:
        raise InvalidValue(f"invalid sysctl {text}", "use NAME=NUMBER, such as net/ipv4/ip_forward=1")
    return name, value


def _fields(**shapes: SingleValue | ScalarList | Section | SectionList) -> tuple[Field, ...]:
    """Return one schema field per keyword argument, using the keyword as the YAML key."""
    return tuple(Field(key, shape) for key, shape in shapes.items())


def _literal_type(literal: Any) -> ScalarType:
    """Return a schema type that accepts only the values of a ``Literal``."""
    values = get_args(literal)
    return ScalarType(key="", description="a keyword", example=values[0], parse=choice(*values))


def _as_overrides(**fields: object) -> tuple[tuple[str, object], ...]:
    """Return the keys that a variant sets, as hashable (name, value) pairs."""
    return tuple(fields.items())


def _join_lines(text: str) -> str:
    return " ".join(line.strip() for line in text.splitlines() if line.strip())


SCENARIO_SPEC = Section(SpecEntry, fields=(), is_embedded=True)
TEXT = SingleValue(ScalarType("", "a string", "client", _join_lines, max_length=400, is_multiline=True))
PROSE = SingleValue(
    ScalarType("", "a paragraph", "Replies are lost", _join_lines, max_length=10_000, is_multiline=True)
)
ADDRESS_NAME = SingleValue(ScalarType("", "a host or an address", "client", parse_host))
STEP = _fields(
    name=TEXT,
    do=SingleValue(_literal_type(scenario.Action)),
    expect=TEXT,
    through=SingleValue(_literal_type(scenario.Through)),
    origin=ADDRESS_NAME,
    target=ADDRESS_NAME,
    port=SingleValue(PORT),
    ports=ScalarList(PORT, 9),
    uid=SingleValue(ID),
    connection=TEXT,
    transport=SingleValue(_literal_type(scenario.Transport)),
    sourcePort=SingleValue(PORT),
    tls=SingleValue(_literal_type(scenario.ClientTls)),
    cgroup=SingleValue(CGROUP),
)
STEPS = SectionList(Section(Step, STEP), 100, ("name",), Step("client"))
DECLARED = _fields(port=SingleValue(PORT), protocol=SingleValue(_literal_type(Protocol)))
SIDECAR = _fields(
    kind=SingleValue(_literal_type(scenario.SidecarKind)),
    declared=SectionList(Section(DeclaredPort, DECLARED), 100, ("port",), DeclaredPort(80)),
    connectTo=SingleValue(CONNECT_TO),
    addressHeader=SingleValue(_literal_type(ClientHeader)),
    uid=SingleValue(ID),
    gid=SingleValue(ID),
    originalSource=SingleValue(BOOL),
    requireClientCertificate=SingleValue(BOOL),
    frontPort=SingleValue(PORT),
)
APPLICATION = _fields(
    kind=SingleValue(_literal_type(scenario.ApplicationKind)),
    ports=ScalarList(PORT, 100),
    listens=SingleValue(_literal_type(scenario.Listens)),
    trustedHeader=SingleValue(_literal_type(ClientHeader)),
    uid=SingleValue(ID, optional=True),
)
RULES = ScalarType("", "a block of text", "rules: |", str, max_length=MAX_SIZE_MIB << 20, is_multiline=True)
POD_FIELDS = _fields(
    spec=SCENARIO_SPEC,
    rules=SingleValue(RULES),
    backendSpec=SCENARIO_SPEC,
    masquerade=SingleValue(_literal_type(scenario.Masquerade)),
    applied=SingleValue(BOOL),
    sidecar=Section(Sidecar, SIDECAR),
    application=Section(Application, APPLICATION),
    balancer=SingleValue(_literal_type(scenario.Balancer)),
    sysctls=ScalarList(ScalarType("", "a sysctl", "net/ipv4/ip_forward=1", _parse_sysctl), 9),
    families=ScalarList(FAMILY, 2),
    backends=ScalarList(_literal_type(scenario.LabBackend), 3),
    steps=STEPS,
)
VARIANT = Section(_as_overrides, (*_fields(name=TEXT, outcomes=STEPS), *POD_FIELDS))
TOPOLOGY = _fields(
    shape=SingleValue(_literal_type(Shape)),
    secondInterface=SingleValue(BOOL),
    guest=SingleValue(BOOL),
    thirdPod=SingleValue(BOOL),
    backend=SingleValue(BOOL),
    tunnel=SingleValue(BOOL),
    guestInterface=TEXT,
    devices=SectionList(
        Section(Device, _fields(mac=SingleValue(MAC), container=SingleValue(CONTAINER))),
        len(DEVICES),
        ("mac",),
        Device("02:00:00:00:00:50"),
    ),
)
SCENARIO_FIELDS = _fields(
    about=PROSE,
    symptom=PROSE,
    cause=PROSE,
    fix=PROSE,
    use=SingleValue(_literal_type(scenario.Use)),
    problemVariant=TEXT,
    fixVariant=TEXT,
    topology=Section(Layout, TOPOLOGY),
    variants=SectionList(VARIANT, 20, ("name",), Variant("redirect")),
)


def bundled_scenarios() -> tuple[Scenario, ...]:
    """Return the scenarios that ship with meshnet, sorted by name. Raises SpecError if one is invalid."""
    return tuple(
        parse_scenario(path.read_text(encoding="utf-8"), path.stem)
        for path in sorted(SCENARIO_DIRECTORY.glob("*.yaml"), key=lambda path: path.stem)
    )


def parse_scenario(text: str, name: str) -> Scenario:
    """Parse the YAML text of a scenario, whose paths are relative to the file ``name``. Raises SpecError."""
    try:
        fields = _decode(text, name)
        about = fields.pop("about", "")
        symptom = fields.pop("symptom", "")
        cause = fields.pop("cause", "")
        fix = fields.pop("fix", "")
        layout = fields.pop("topology", Layout())
        overrides = fields.pop("variants", ())
        problem_variant = fields.pop("problem_variant", "")
        fix_variant = fields.pop("fix_variant", "")
        use = fields.pop("use", "sidecar")
        base = _with_loaded_specs(fields, name)
        own_fields = [_with_loaded_specs(dict(pairs), name) for pairs in overrides or [()]]
        variants = complete_variants([_build_variant(base, own) for own in own_fields])
        layout = complete_layout(layout, variants)
        return Scenario(name, about, symptom, fix, variants, layout, problem_variant, fix_variant, use, cause)
    except InvalidValue as error:
        raise SpecError([f"{name}: {error}"]) from None


def _decode(text: str, name: str) -> Any:
    schema = Section(dict, (*SCENARIO_FIELDS, *POD_FIELDS))
    if re.search(r"(?m)^apiVersion:", text):
        hint = "try it with `meshnet lab up`, or put its path or its indented text under a scenario's key spec"
        raise InvalidValue("this is a spec, not a scenario", hint)
    if "cure" not in text or not old_format.is_old_format(parse_tree(text, name)):
        return load_document(schema, text, name)
    decoder = Decoder(name)
    tree = to_node(old_format.convert(text, name))
    assert isinstance(tree, Mapping)
    fields = decoder.decode_document(schema, tree)
    if decoder.problems:  # a converted file has no line numbers
        raise SpecError([f"{name}: {each.path}: {each.message}: {each.hint}" for each in decoder.problems])
    return fields


def _with_loaded_specs(fields: dict[str, Any], name: str) -> dict[str, Any]:
    return fields | {key: entry.load(name) for key, entry in fields.items() if isinstance(entry, SpecEntry)}


def _build_variant(base: dict[str, Any], overrides: dict[str, Any]) -> Variant:
    """Return the variant that has the top-level keys in ``base``, with its own overrides applied.

    The ``outcomes`` key changes the expected outcome of the steps that it names. Raises InvalidValue for an unknown
    step name.
    """
    step_overrides = {step.name: step for step in overrides.pop("outcomes", ())}
    if "spec" in overrides or "rules" in overrides:  # either one replaces the other
        base = base | {"spec": None, "rules": None}
    fields = base | overrides
    rules_text = fields.pop("rules", None)
    variant = Variant(**fields)
    if rules_text is not None:
        variant = _with_rules(variant, rules_text)
    spec = variant.interception
    if spec is not None and spec.families != "auto" and "families" not in fields:
        variant = replace(variant, families=tuple(family for family in variant.families if family in spec.families))
    steps = []
    for step in variant.steps:
        override = step_overrides.pop(step.name, None)
        steps.append(step if override is None else _with_expected_outcome(step, override))
    if step_overrides:  # any that remain matched no step
        message = f"variant {variant.name}: 'outcomes' refers to an unknown step: {', '.join(step_overrides)}"
        raise InvalidValue(message, "use a name that is listed under 'steps'")
    return replace(variant, steps=tuple(steps))


def _with_rules(variant: Variant, text: str) -> Variant:
    """Return the variant with raw rules, limited to the backends and families that they are written for."""
    place = f"variant {variant.name!r}: rules" if variant.name else "rules"
    try:
        rules = raw_rules.parse_rules(text)
    except InvalidValue as error:
        raise InvalidValue(f"{place}: {error.message}", error.hint) from None
    own_backends = raw_rules.tool_inputs(rules).backends
    backends = tuple(backend for backend in variant.backends if backend in own_backends)
    if not backends:
        raise InvalidValue(f"{place}: only {' or '.join(own_backends)} can load them", "change or omit backends")
    loaded = raw_rules.simulated_rules(text)
    families = tuple(family for family in variant.families if loaded.ruleset(family).tables)
    if not families:
        raise InvalidValue(f"{place}: none is for the listed families", "omit families, or use ip6tables for IPv6")
    if any(step.do == "remove" for step in variant.steps):
        raise InvalidValue(f"{place}: a step can remove only a spec", "add a variant without the rules instead")
    return replace(variant, rules=rules, backends=backends, families=families)


def _with_expected_outcome(step: Step, override: Step) -> Step:
    return replace(step, expect=override.expect, through=override.through)
