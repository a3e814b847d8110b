"""Compare the setup of a scenario's problem with that of its fix: rules, routes, sysctls and the proxy's settings."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from functools import cache

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.comments import explained_lines, with_comments
from meshnet.core.render.plan import render
from meshnet.core.spec.document import to_document
from meshnet.lab.loading.catalog import all_scenarios
from meshnet.lab.raw_rules import tool_inputs
from meshnet.lab.runs.host_roles import lab_containers
from meshnet.lab.runs.testbed import sidecar_settings
from meshnet.lab.scenario import ForeignRules, Run, Scenario
from meshnet.lab.spec_defaults import lab_facts

RULE_COMMENT = re.compile(r' -m comment --comment "[^"]*"')
OTHER_ORDER = "# The rules are the same, but their order differs."
SAME_RULES = "# The rules are the same. The fix is in the proxy, the application or the steps."

Setup = dict[str, str]
"""The lines that describe a variant, each with its reason or ""."""


def rule_diff(scenario: Scenario) -> list[str]:
    """Return the lines that only the problem has (-), and those that only the fix has (+), with comments.

    A spec's rules are in iptables syntax, for one family. The list is empty unless the scenario names both variants.
    """
    problem = _find_run(scenario, scenario.problem_variant)
    fix = _find_run(scenario, scenario.fix_variant)
    if problem is None or fix is None:
        return []
    try:
        before = _setup(problem, problem.family)
        after = _setup(fix, problem.family)
    except MeshnetError as error:  # a user's spec may need facts of the running lab, which must not cost the report
        return [f"# The rules can't be compared: {error.message}"]
    removed = [(f"- {line}", reason) for line, reason in before.items() if line not in after]
    added = [(f"+ {line}", reason) for line, reason in after.items() if line not in before]
    # Lines without a reason come first, so that they don't stand under another line's comment.
    lines = sorted([*removed, *added], key=lambda pair: bool(pair[1]))
    if not lines and list(before) != list(after):
        return [OTHER_ORDER, *_moved_lines(list(before), list(after))]
    return with_comments(lines).splitlines() or [SAME_RULES]


def spec_changes(scenario: Scenario) -> list[str]:
    """Return each field of a pod's spec that the fix changes, such as ``inbound.originalSource: true``."""
    runs = (_find_run(scenario, name) for name in (scenario.problem_variant, scenario.fix_variant))
    specs = [run.variant.spec for run in runs if run and isinstance(run.variant.spec, Spec)]
    if len(specs) < 2:
        return []
    before, after = (list(_field_lines(spec)) for spec in specs)
    return [line for line in after if line not in before]


def _field_lines(spec: Spec) -> Iterator[str]:
    for name, content in to_document(spec, complete=True).items():
        if isinstance(content, dict):
            yield from (f"{name}.{key}: {json.dumps(setting)}" for key, setting in content.items())
        else:
            yield f"{name}: {json.dumps(content)}"


def _moved_lines(before: list[str], after: list[str]) -> Iterator[str]:
    """Yield all lines, with each moved one at its old place (-) and at its new one (+)."""
    for change, old_start, old_end, new_start, new_end in SequenceMatcher(a=before, b=after).get_opcodes():
        if change == "equal":
            yield from (f"  {line}" for line in before[old_start:old_end])
        else:
            yield from (f"- {line}" for line in before[old_start:old_end])
            yield from (f"+ {line}" for line in after[new_start:new_end])


def _find_run(scenario: Scenario, reference: str) -> Run | None:
    """Return the first run of a variant. ``reference`` is its name, or ``scenario/variant``."""
    own = (run for run in scenario.runs if reference and run.variant.name == reference)
    return next(own, None) or (_bundled_runs().get(reference) if "/" in reference else None)


@cache
def _bundled_runs() -> dict[str, Run]:
    runs = (run for scenario in all_scenarios() for run in reversed(scenario.runs))
    return {f"{name}/{run.variant.name}": run for run in runs for name in (run.scenario.name, run.scenario.old_name)}


def _setup(run: Run, family: Family) -> Setup:
    variant = run.variant
    lines = dict.fromkeys(_settings(run), "")
    if variant.rules is not None:
        lines |= dict.fromkeys(_foreign_lines(variant.rules, family), "")
    if variant.spec is not None:
        lines |= _spec_lines(variant.spec, run.scenario, family)
    if variant.backend_spec is not None:
        backend = _spec_lines(variant.backend_spec, run.scenario, family)
        lines |= {f"on the backend: {line}": reason for line, reason in backend.items()}
    return lines


def _settings(run: Run) -> Iterator[str]:
    yield from (f"sysctl {key}={number}" for key, number in run.variant.sysctls)
    if run.scenario.use == "sidecar" and run.variant.sidecar.kind != "none":
        settings = sidecar_settings(run)
        source = "the client's address" if settings.original_source else "its own address"
        target = "loopback" if settings.connect_to == "loopback" else "the original destination"
        yield f"the proxy connects from {source} to {target}"
        if settings.original_source and settings.inbound_mark:
            yield f"the proxy sets mark {settings.inbound_mark} on its connections to the application"


def _foreign_lines(rules: ForeignRules, family: Family) -> Iterator[str]:
    if rules.route_localnet:
        yield "sysctl net/ipv4/conf/eth0/route_localnet=1"
    inputs = tool_inputs(rules)
    for line_family, table, line in inputs.iptables:
        if line_family == family:
            yield f"-t {table} {RULE_COMMENT.sub('', line)}"
    yield from (line for line in inputs.nft if line not in ("", "}"))
    yield from (" ".join(("ip", *call.arguments)) for call in inputs.ip)


def _spec_lines(spec: AnySpec, scenario: Scenario, family: Family) -> Setup:
    facts = replace(lab_facts(spec), containers=lab_containers(spec, scenario.layout))
    plan = render(compile_spec(spec, facts))
    lines: Setup = {}
    for step in steps_for_empty_namespace(plan):
        if step.family == family and step.routing:
            lines |= {f"ip {line}": reason for line, reason in explained_lines(step, spec)}
        elif step.family == family and step.tool == "restore":
            lines |= _iptables_lines(dict(explained_lines(step, spec)))
    return lines


def _iptables_lines(script: Setup) -> Setup:
    """Return the rules of an input for iptables-restore, each with its table and without its id."""
    table = ""
    rules: Setup = {}
    clash_rules: Setup = {}
    for line, reason in script.items():
        if line.startswith("*"):
            table = line[1:]
        elif line.startswith("-"):
            is_clash = any(RuleId(rule_id).is_clash for rule_id in find_rule_ids(line))
            group = clash_rules if is_clash else rules
            group[f"-t {table} {RULE_COMMENT.sub('', line)}"] = reason
    return rules | clash_rules  # the many rules for a rare case would hide the few that matter
