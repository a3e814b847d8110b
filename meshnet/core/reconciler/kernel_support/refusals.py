"""Find out which features a kernel refuses, after a change has failed.

The table in ``core/model/features.py`` says which ones are suspect. Each of those is then loaded alone, in a chain that
no packet reaches, because a distribution may have backported it and the change may have failed for another reason.
On a kernel that lists no modules, every feature is suspect.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.kernel import debug, modules
from meshnet.core.kernel.netfilter import ipsets, nft
from meshnet.core.kernel.process.tasks import run_task
from meshnet.core.kernel.release import linux_version
from meshnet.core.model.errors import BusyError, MissingFeatureError, MissingToolError, ToolError
from meshnet.core.model.features import ANY_RULE, LONG_LISTS, RULE_FEATURES, TABLE_FEATURES, RuleFeature, format_version
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX, NFT_TABLE
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.value import rare_value, replace
from meshnet.core.reconciler.apply import restore
from meshnet.core.reconciler.kernel_access import KernelAccess
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.iptables import min_set_entries
from meshnet.core.render.plan import render
from meshnet.core.rules.extensions.connmark import RestoreMark, SaveMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.tcp_flags import TcpFlags
from meshnet.core.rules.extensions.tcpmss import ClampMss
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.program import Entry, Program, SpecChain, SpecRule

TRIAL_CHAIN = f"{CHAIN_PREFIX}TRIAL"
TRIAL_TABLE = f"{NFT_TABLE}_trial"
MAX_TRIAL_RULES = 50
FEATURE_BY_PART = {part: feature for feature in RULE_FEATURES for part in feature.parts.split()}


@rare_value
class Refusal:
    """A feature that doesn't load with a backend. ``versions`` are those that it needs and this machine lacks."""

    feature: RuleFeature
    backend: str
    modules: tuple[str, ...]
    versions: tuple[str, ...]

    def __str__(self) -> str:
        lacking = list(self.versions)
        if self.modules:
            lacking.append(modules.describe(self.modules))
        return f"the {self.backend} backend needs {' and '.join(lacking)} for {self.feature.name}"


def find_refusals(kernel: KernelAccess, program: Program, backend: str, is_spare: bool = False) -> tuple[Refusal, ...]:
    """Return the program's features that the current namespace can't load for lack of a module or a later version.

    A backend that loads nothing may just have a broken tool. That counts as a refusal only if it ``is_spare``.
    """
    trials = _Trials(kernel, program, backend)
    uses = features_in(program, backend)
    tables = {
        chain.table: feature for chain in program.chains for feature in TABLE_FEATURES if feature.parts == chain.table
    }
    if not any(map(trials.suspect, (ANY_RULE, *tables.values(), *uses))):
        return ()
    before = kernel.observe()
    try:
        bad_tables = [table for table in tables if not trials.loads_table(table)]
        if len(bad_tables) == len(tables) and (refusal := trials.suspect(ANY_RULE)):
            if not (trials.has_module_list or refusal.versions or is_spare):
                return ()
            return (refusal,)
        refused = [tables[table] for table in bad_tables]
        for feature, rules in uses.items():
            usable = [(table, rule) for table, rule in rules if table not in bad_tables]
            if usable and trials.suspect(feature) and not trials.loads_rules(usable, sets=feature is LONG_LISTS):
                refused.append(feature)
        return tuple(filter(None, map(trials.suspect, refused)))  # by now, the kernel has loaded the modules it can
    finally:
        restore(kernel, before)


def explained(error: ToolError, refusals: Sequence[Refusal], advice: str = "") -> ToolError:
    """Return an error that says what the machine lacks, or ``error`` itself if nothing was refused."""
    if not refusals:
        return error
    names = tuple(dict.fromkeys(name for refusal in refusals for name in refusal.modules))
    steps = [modules.remedy(names)] if names else []
    steps += dict.fromkeys(f"upgrade to {version}" for refusal in refusals for version in refusal.versions)
    hint = "\n".join(filter(None, (*steps, advice)))
    result = MissingFeatureError(str(refusals[0]), hint, detail=error.detail)
    result.problems = tuple(map(str, refusals))
    result.outcome = error.outcome
    return result


def features_in(program: Program, backend: str) -> dict[RuleFeature, list[tuple[TableName, SpecRule]]]:
    """Return the features that a program uses, each with rules that use nothing else."""
    uses: dict[RuleFeature, dict[tuple[TableName, SpecRule], None]] = {}
    rules = [(chain.table, rule) for chain in program.chains for rule in chain.rules]
    rules += [(entry.table, entry.rule) for entry in program.entries]
    for table, rule in rules:
        if not any(map(rule.applies_to, program.families)):
            continue
        for part, alone in _isolated_parts(table, rule):
            if feature := _feature_of(part, rule, backend):
                uses.setdefault(feature, {})[table, alone] = None
    return {feature: list(trial_rules)[:MAX_TRIAL_RULES] for feature, trial_rules in uses.items()}


def _feature_of(part: Match | Target, rule: SpecRule, backend: str) -> RuleFeature | None:
    is_long = len(getattr(part, "ranges", ())) >= min_set_entries(rule)
    if is_long and backend != "nftables" and ipsets.is_installed():
        return LONG_LISTS
    return FEATURE_BY_PART.get(part_name(part))


def part_name(part: Match | Target) -> str:
    """Return the name of a match or target in ``RuleFeature.parts``."""
    return part.kind if isinstance(part, Translate) else type(part).__name__


def _isolated_parts(table: TableName, rule: SpecRule) -> Iterator[tuple[Match | Target, SpecRule]]:
    """Yield each match and the target, in a rule of its own. Many are valid only beside the rule's protocol."""
    protocols = tuple(match for match in rule.matches if isinstance(match, Protocol))
    bare = SpecRule(RuleId.in_table(table, "trial"), protocols, Return(), "", rule.family)
    for match in rule.matches:
        yield match, bare if match in protocols else replace(bare, matches=(*protocols, match))
    if isinstance(rule.target, ClampMss):  # iptables-legacy takes it only for SYNs
        bare = replace(bare, matches=(*protocols, *(match for match in rule.matches if isinstance(match, TcpFlags))))
    needs_other_parts = isinstance(rule.target, Jump | SaveMark | RestoreMark)  # a chain, or in nftables a known mark
    yield rule.target, bare if needs_other_parts else replace(bare, target=rule.target)


class _Trials:
    """Loads single features in the current namespace. The caller restores its rules afterwards."""

    def __init__(self, kernel: KernelAccess, program: Program, backend: str) -> None:
        self._kernel = kernel
        self._families = program.families
        self._backend = backend
        self._nft_version = nft.parse_version(f"v{run_task(nft.begin_version_check)}") if backend == "nftables" else ()
        self._count = 0
        self.has_module_list = modules.are_listed()

    def suspect(self, feature: RuleFeature) -> Refusal | None:
        """Return what the table says that this machine lacks for a feature. A module may just not be loaded yet."""
        needs = feature.needs(self._backend)
        names = needs.modules.split()
        if 6 in self._families:
            names += needs.ipv6_modules.split()
        versions = []
        if linux_version() < needs.linux:
            versions.append(f"Linux {format_version(needs.linux)} or later")
        if self._nft_version and self._nft_version < needs.tool:
            versions.append(f"nft {format_version(needs.tool)} or later")
        missing = tuple(modules.culprits(names) if self.has_module_list or versions else names)
        return Refusal(feature, self._backend, missing, tuple(versions)) if missing or versions else None

    def loads_table(self, table: TableName) -> bool:
        name = self._next_chain()
        entry = Entry(table, "OUTPUT", SpecRule(RuleId.in_table(table, "trial"), (), Jump(name), ""))
        return self._loads((SpecChain(table, name, ()),), (entry,))

    def loads_rules(self, rules: Sequence[tuple[TableName, SpecRule]], *, sets: bool) -> bool:
        name = self._next_chain()
        tables = dict.fromkeys(table for table, _ in rules)
        chains = (
            SpecChain(chain_table, name, tuple(rule for table, rule in rules if table == chain_table))
            for chain_table in tables
        )
        return self._loads(tuple(chains), sets=sets)

    def _next_chain(self) -> str:
        self._count += 1
        return f"{TRIAL_CHAIN}_{self._count}"

    def _loads(self, chains: tuple[SpecChain, ...], entries: tuple[Entry, ...] = (), *, sets: bool = False) -> bool:
        program = Program("trial", self._families, chains, entries, nft_table=f"{TRIAL_TABLE}_{self._count}")
        try:
            self._kernel.run_steps(steps_for_empty_namespace(render(program, self._backend, sets=sets)))
        except (BusyError, MissingToolError):
            raise
        except ToolError as error:
            debug.log_discarded(error)
            return False
        return True
