"""Find out whether a change failed because the kernel lacks a module for the rules against the port clash."""

from __future__ import annotations

from meshnet.model.errors import BusyError, MissingToolError, ToolError
from meshnet.model.names import CHAIN_PREFIX, CLASH_RULE, NFT_TABLE
from meshnet.model.value import replace
from meshnet.reconciler.apply import restore
from meshnet.reconciler.host import KernelAccess
from meshnet.reconciler.reconcile import steps_for_empty_namespace
from meshnet.render.plan import render
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.program import Program, SpecChain

TRIAL_CHAIN, TRIAL_TABLE = f"{CHAIN_PREFIX}TRIAL", f"{NFT_TABLE}_trial"


def refuses_clash_rules(kernel: KernelAccess, program: Program, backend: str) -> bool:
    """Load those rules alone, in chains that no packet reaches, and delete them again. Return whether that failed.

    The tools' errors don't tell a missing module from a passing fault, which must not cost a namespace these rules.
    """
    rules = [
        (chain.table, replace(rule, target=Return()) if isinstance(rule.target, Jump) else rule)
        for chain in program.chains
        for rule in chain.rules
        if CLASH_RULE in rule.id
    ]
    if not rules:
        return False
    chains = tuple(
        SpecChain(name, TRIAL_CHAIN, tuple(rule for table, rule in rules if table == name))
        for name in dict.fromkeys(table for table, _ in rules)
    )
    trial = render(Program(program.name, program.families, chains, nft_table=TRIAL_TABLE), backend, sets=False)
    before = kernel.observe()
    try:
        kernel.run_steps(steps_for_empty_namespace(trial))
    except ToolError as error:
        return not isinstance(error, BusyError | MissingToolError)
    finally:
        restore(kernel, before)
    return False
