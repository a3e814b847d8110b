"""Load a user's own scenario file, and find the mistakes that would otherwise show only during a run."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from meshnet.core.model.errors import SpecError
from meshnet.core.model.text import printable
from meshnet.host.user_files import read_text
from meshnet.lab.loading.loader import parse_scenario
from meshnet.lab.scenario import Scenario, Variant
from meshnet.lab.testbed.topology import ADDRESSES, Layout, host_with

EXAMPLE_STEP = "{name: client, expect: client}"
NETWORK_SYSCTL = re.compile(r"net(?:\.[\w-]+)+|net(?:/\w[\w.-]*)+")
"""The others belong to the whole machine, even when they are written in the lab's namespace."""


def is_file_name(name: str) -> bool:
    return name == "-" or "/" in name or name.endswith((".yaml", ".yml")) or Path(name).is_file()


def load_scenario(file: str) -> Scenario:
    """The scenario is named after the file. Raises UsageError or SpecError if it can't run as it is written."""
    text, display_name = read_text(file, "scenario")
    if not text.strip():  # the parser's hint is for a spec
        raise SpecError([f"{display_name}: file is empty: a scenario needs steps, such as {EXAMPLE_STEP}"])
    scenario = parse_scenario(text, display_name)
    if problems := [f"{display_name}: {printable(problem, 400)}" for problem in dict.fromkeys(_mistakes(scenario))]:
        raise SpecError(problems)
    return replace(scenario, name=re.sub(r"[^\w-]+", "-", Path(display_name).stem).strip("-") or "scenario")


def _mistakes(scenario: Scenario) -> Iterator[str]:
    names = Counter(variant.name for variant in scenario.variants)
    yield from (f"variants: two are named {name!r}: give each its own name" for name in names if names[name] > 1)
    for key, name in (("problemVariant", scenario.problem_variant), ("fixVariant", scenario.fix_variant)):
        if name and "/" not in name and name not in names:
            yield f"{key}: no variant is named {name!r}: use one of {', '.join(map(repr, names))}"
    performed = {step.name for run in scenario.runs for step in run.steps}
    for variant in scenario.variants:
        place = f"variant {variant.name!r}: " if variant.name else ""
        if not any(step.expect for step in variant.steps):
            yield f"{place}nothing is checked: add a step such as {EXAMPLE_STEP}"
        if not (variant.families and variant.backends):
            yield f"{place}nothing would run: list at least one entry in families and backends, or omit them"
        for key in (key for key, _ in variant.sysctls if not NETWORK_SYSCTL.fullmatch(key)):
            yield f"sysctls: {key} is not a network sysctl: use one such as net/ipv4/ip_forward"
        for step in (step for step in variant.steps if step.family and step.name not in performed):
            yield f"step {step.name!r}: nothing runs with IPv{step.family}: change its address, or the families"
        yield from _step_mistakes(variant, scenario.layout)


def _step_mistakes(variant: Variant, layout: Layout) -> Iterator[str]:
    hosts = layout.namespaces
    services = {step.target for step in variant.steps if step.is_to_service}
    for step in variant.steps:
        place = f"step {step.name!r}"
        if step.origin in ADDRESSES and step.origin not in hosts:
            yield f"{place}: the topology has no host {step.origin}: use an address, or one of {', '.join(hosts)}"
        if step.bound_address and host_with(step.origin) != "client":
            yield f"{place}: the origin {step.origin} belongs to a host of the lab: use {host_with(step.origin)}"
        if step.target in services and not step.is_to_service:
            yield f"{place}: {step.target} can't be both the pod's Service and a server outside: use two addresses"
