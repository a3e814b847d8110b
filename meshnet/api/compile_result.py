"""Build the result of ``meshnet compile``: the rules for an empty namespace, each linked to its spec field."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from meshnet.checks.any_host import spec_warnings
from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.compiler.summary import container_notes, summarise_all
from meshnet.core.model.cidr import Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.plan import Plan
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.reconciler.record import with_record
from meshnet.core.render.iptables import render_rule
from meshnet.core.render.nftables import extract_rule_id
from meshnet.core.render.plan import render
from meshnet.core.rules.program import Program
from meshnet.host.change_results import ToolInput, tool_inputs


@dataclass(frozen=True, slots=True)
class CompiledRule:
    """One generated rule. ``origin`` is the spec field that produced it, and ``line`` is that field's line number.

    ``line`` is None if the spec was not loaded from a file.
    """

    id: str
    family: Family | Literal["inet"]
    table: str
    chain: str
    rule: str
    origin: str
    line: int | None


@dataclass(frozen=True, slots=True)
class CompileResult:
    """A spec compiled for one backend. ``str()`` gives the input for each tool. ``notices`` lists any assumptions.

    ``summary`` says what the spec captures, and ``warnings`` what is doubtful about it on any host.
    """

    name: str
    backend: str
    families: tuple[Family, ...]
    rules: tuple[CompiledRule, ...]
    steps: tuple[ToolInput, ...]
    notices: tuple[str, ...] = ()
    summary: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "\n".join(map(str, self.steps))


def compile_for_backend(
    spec: AnySpec, facts: Facts, backend: str, families: tuple[Family, ...], *, verbose: bool = False
) -> CompileResult:
    """Compile a spec for a backend and the given IP families. ``facts`` describes the target namespace."""
    if backend == "auto" and not isinstance(spec, Spec):
        backend = "nftables"
    program = compile_spec(spec, facts)
    program = replace(program, families=tuple(family for family in program.families if family in families))
    plan = with_record(render(program, backend), (spec,), replace(facts, families=program.families))
    rules = tuple(_nft_rules(spec, program, plan) if plan.nft else _iptables_rules(spec, program))
    steps = (step for step in steps_for_empty_namespace(plan) if step.family in (*families, "inet"))
    notices: tuple[str, ...] = (
        (facts.node_addresses_notice,) if isinstance(spec, Spec) and spec.inbound.excludes_node else ()
    )
    notices += container_notes(spec, facts)
    summary = summarise_all([spec], facts, may_be_host=False)  # `apply` knows the target, and warns there
    warnings = tuple(spec_warnings(spec, facts))
    if verbose:
        from meshnet.core.render.comments import explained_lines, with_comments

        steps = (replace(step, text=with_comments(explained_lines(step, spec))) for step in steps)
    inputs = tool_inputs(backend, steps)
    return CompileResult(program.name, backend, program.families, rules, inputs, notices, summary, warnings)


def _iptables_rules(spec: AnySpec, program: Program) -> Iterator[CompiledRule]:
    """Yield the program's rules in iptables syntax, each with the spec field that produced it."""
    for family in program.families:
        for chain in program.chains:
            for rule in chain.rules:
                if not rule.applies_to(family):
                    continue
                for text in render_rule(rule, family):
                    line = spec.source.line_number(rule.origin) if spec.source.file else None
                    # A plain string, because YAML and marshal refuse a subclass.
                    yield CompiledRule(str(rule.id), family, chain.table, chain.name, text, rule.origin, line)


def _nft_rules(spec: AnySpec, program: Program, plan: Plan) -> Iterator[CompiledRule]:
    """Yield the plan's nftables rules, each with the spec field that produced it."""
    origins = {str(rule.id): rule.origin for rule in program.rules()}
    for table in plan.nft:
        for chain in table.chains:
            for text in chain.rules:
                rule_id = extract_rule_id(text)
                if rule_id in origins:
                    line = spec.source.line_number(origins[rule_id]) if spec.source.file else None
                    yield CompiledRule(rule_id, "inet", table.name, chain.name, text, origins[rule_id], line)
