"""Scenario files. A variant has everything that the file says for all, except what it says itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

from meshnet.lab import scenario as words
from meshnet.lab.scenario import Application, Scenario, Sidecar, Step, Variant
from meshnet.lab.topology import ADDRESSES, Layout, Shape
from meshnet.model.errors import InvalidValue, SpecError
from meshnet.model.ports import parse_decimal
from meshnet.model.value import replace
from meshnet.sidecar.envoy import ClientHeader, DeclaredPort, Protocol
from meshnet.spec.fields import (
    BOOL,
    CONNECT_TO,
    FAMILY,
    ID,
    PORT,
    SPEC,
    Field,
    ScalarList,
    ScalarType,
    Section,
    SectionList,
    Single,
)
from meshnet.spec.load import load_section
from meshnet.spec.readers import choice

SCENARIO_DIRECTORY = Path(__file__).with_name("scenarios")


def _sysctl(word: str) -> tuple[str, int]:
    name, _, found = word.partition("=")
    value = parse_decimal(found)
    if value is None:
        raise InvalidValue(f"not a sysctl with a number ({word})", "such as net/ipv4/ip_forward=1")
    return name, value


def _fields(**shapes: Single | ScalarList | Section | SectionList) -> tuple[Field, ...]:
    return tuple(Field(key, shape) for key, shape in shapes.items())


def _kind(literal: Any) -> ScalarType:
    """One of the words of a ``Literal``."""
    return ScalarType("", "a word", get_args(literal)[0], choice(*get_args(literal)))


def _changes(**fields: object) -> tuple[tuple[str, object], ...]:
    return tuple(fields.items())


TEXT = Single(ScalarType("", "a text", "client", str, max_length=400))
PLACE = Single(ScalarType("", "a place", "client", choice(*ADDRESSES)))
STEP = _fields(
    name=TEXT,
    do=Single(_kind(words.Action)),
    expect=TEXT,
    through=Single(_kind(words.Through)),
    origin=PLACE,
    target=PLACE,
    port=Single(PORT),
    ports=ScalarList(PORT, 9),
    uid=Single(ID),
    connection=TEXT,
    transport=Single(_kind(words.Transport)),
    sourcePort=Single(PORT),
    tls=Single(_kind(words.ClientTls)),
)
STEPS = SectionList(Section(Step, STEP), 20, ("name",), Step("client"))
DECLARED = _fields(port=Single(PORT), protocol=Single(_kind(Protocol)))
SIDECAR = _fields(
    kind=Single(_kind(words.SidecarKind)),
    declared=SectionList(Section(DeclaredPort, DECLARED), 9, ("port",), DeclaredPort(80)),
    connectTo=Single(CONNECT_TO),
    addressHeader=Single(_kind(ClientHeader)),
    uid=Single(ID),
    gid=Single(ID),
    requireClientCertificate=Single(BOOL),
)
APPLICATION = _fields(
    kind=Single(_kind(words.ApplicationKind)),
    ports=ScalarList(PORT, 9),
    listens=Single(_kind(words.Listens)),
    trustedHeader=Single(_kind(ClientHeader)),
    uid=Single(ID, optional=True),
)
POD = _fields(
    spec=SPEC,
    applied=Single(BOOL),
    sidecar=Section(Sidecar, SIDECAR),
    application=Section(Application, APPLICATION),
    balancer=Single(_kind(words.Balancer)),
    sysctls=ScalarList(ScalarType("", "a sysctl", "net/ipv4/ip_forward=1", _sysctl), 9),
    families=ScalarList(FAMILY, 2),
    backends=ScalarList(_kind(words.LabBackend), 3),
    steps=STEPS,
)
VARIANT = Section(_changes, (*_fields(name=TEXT, outcomes=STEPS), *POD))
TOPOLOGY = _fields(shape=Single(_kind(Shape)), secondInterface=Single(BOOL), guest=Single(BOOL), thirdPod=Single(BOOL))
SCENARIO = _fields(
    about=TEXT,
    symptom=TEXT,
    fix=TEXT,
    topology=Section(Layout, TOPOLOGY),
    variants=SectionList(VARIANT, 20, ("name",), Variant("redirect")),
)


def bundled_scenarios() -> tuple[Scenario, ...]:
    """Return every scenario that comes with meshnet, by name. SpecError."""
    return tuple(
        parse_scenario(path.read_text(encoding="utf-8"), path.stem)
        for path in sorted(SCENARIO_DIRECTORY.glob("*.yaml"))
    )


def parse_scenario(text: str, name: str) -> Scenario:
    """Return the scenario in a text. SpecError."""
    try:
        found = load_section(Section(dict, (*SCENARIO, *POD)), text, name)
        about, symptom, fix = (found.pop(key, "") for key in ("about", "symptom", "fix"))
        plan, variants = found.pop("topology", Layout()), found.pop("variants", ())
        base = Variant(**found)
        made = tuple(_variant(base, dict(item)) for item in variants) or (base,)
        return Scenario(name, about, symptom, fix, made, plan)
    except InvalidValue as error:
        raise SpecError([f"{name}: {error}"]) from None


def _variant(base: Variant, changes: dict[str, Any]) -> Variant:
    """``outcomes`` are steps by their names, which end otherwise than the file says for all variants."""
    outcomes = {step.name: step for step in changes.pop("outcomes", ())}
    made = replace(base, **changes)
    steps = tuple(_ending(step, outcomes.pop(step.name, step)) for step in made.steps)
    if outcomes:
        raise InvalidValue(f"{made.name}: no steps have these names ({', '.join(outcomes)})", "the name of a step")
    return replace(made, steps=steps)


def _ending(step: Step, other: Step) -> Step:
    return replace(step, expect=other.expect, through=other.through)
