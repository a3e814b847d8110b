"""Find out why a kernel refused a change, and what it would take instead."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from meshnet.core.kernel import modules
from meshnet.core.kernel.netfilter.detect import BACKEND, Backend, FamilyState, has_nft
from meshnet.core.model.errors import BusyError, MissingToolError, ToolError, UnsupportedError
from meshnet.core.model.hooks import TableName
from meshnet.core.model.plan import ChangeSet
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import restore
from meshnet.core.reconciler.kernel_access import KernelAccess, create_kernel_access
from meshnet.core.reconciler.kernel_support.refusals import TRIAL_CHAIN as TRIAL_CHAIN
from meshnet.core.reconciler.kernel_support.refusals import TRIAL_TABLE as TRIAL_TABLE
from meshnet.core.reconciler.kernel_support.refusals import explained, find_refusals
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.plan import render
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.program import Program, SpecChain, SpecRule

ALTERNATIVES: tuple[Backend, ...] = ("nftables", "iptables-nft", "iptables-legacy")


class Failure:
    """A program that a backend failed to load in the current namespace. ``reason`` says why."""

    def __init__(
        self, error: ToolError, kernel: KernelAccess, program: Program, backend: str, states: tuple[FamilyState, ...]
    ) -> None:
        self._error = error
        self._kernel = kernel
        self._program = program
        self._backend = backend
        self._states = states
        self._refusals = find_refusals(kernel, program, backend)
        tool_output = printable(" ".join((error.detail or error.problems[0]).split()), MAX_DISPLAY_LENGTH)
        self.reason = "; ".join(map(str, self._refusals)) or tool_output
        if self._refusals and not modules.are_listed():  # then only the trials point to the modules
            self.reason += f" ({tool_output})"

    @cached_property
    def alternative(self) -> Backend | None:
        """Another backend that has all that the program needs, if the first one lacks something."""
        if not self._refusals:
            return None
        for backend in ALTERNATIVES:
            if backend != self._backend and self._works(backend):
                return backend
        return None

    def refuses_log_rules(self) -> bool:
        return refuses_rules(self._kernel, self._program, self._backend, lambda rule_id: bool(rule_id.log_group))

    def load_without_clash_rules(self, load: Callable[[], ChangeSet]) -> ChangeSet:
        """Call ``load`` if the kernel refuses those rules. Otherwise, or if it fails too, raise what is missing."""
        error = self._error
        if refuses_clash_rules(self._kernel, self._program, self._backend):
            try:
                return load()
            except (BusyError, MissingToolError):
                raise
            except ToolError as second_error:
                error = second_error
        advice = f"or use --backend {self.alternative}, which works here" if self.alternative else ""
        raise explained(error, self._refusals, advice)

    def _works(self, backend: Backend) -> bool:
        families = self._program.families
        dumps = (dump for state in self._states if state.family in families for dump in state.variants)
        has_iptables = all(dump.usable for dump in dumps if BACKEND[dump.variant] == backend)
        has_tools = has_nft() if backend == "nftables" else has_iptables
        try:
            render(self._program, backend)
            kernel = create_kernel_access(backend, families, self._states)
            is_spare = True
            return has_tools and not find_refusals(KernelAccess(kernel.adapters), self._program, backend, is_spare)
        except (UnsupportedError, MissingToolError):  # nft is too old, or can't express a rule
            return False


def refuses_clash_rules(kernel: KernelAccess, program: Program, backend: str) -> bool:
    return refuses_rules(kernel, program, backend, lambda rule_id: rule_id.is_clash)


def refuses_rules(kernel: KernelAccess, program: Program, backend: str, is_tried: Callable[[RuleId], bool]) -> bool:
    """Load some rules alone, in chains that no packet reaches, and delete them again. Return whether that failed.

    The tools' errors don't tell a missing module from a passing fault, which must not cost a namespace these rules.
    """
    rules: dict[TableName, list[SpecRule]] = {}
    for chain in program.chains:
        for rule in chain.rules:
            if not is_tried(rule.id):
                continue
            if isinstance(rule.target, Jump):  # its chain is no part of the trial
                rule = replace(rule, target=Return())
            rules.setdefault(chain.table, []).append(rule)
    if not rules:
        return False
    chains = tuple(SpecChain(table, TRIAL_CHAIN, tuple(table_rules)) for table, table_rules in rules.items())
    trial = render(Program(program.name, program.families, chains, nft_table=TRIAL_TABLE), backend, sets=False)
    before = kernel.observe()
    try:
        kernel.run_steps(steps_for_empty_namespace(trial))
    except ToolError as error:
        return not isinstance(error, BusyError | MissingToolError)
    finally:
        restore(kernel, before)
    return False
