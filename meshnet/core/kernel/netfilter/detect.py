"""Detect which packet filter backend to use in the current network namespace.

iptables has two variants, nft and legacy. If both have rules, one can override the other, so meshnet prefers the
variant that is already in use. "Managed" rules were created by meshnet, and all other rules are "foreign".

``inspect_iptables`` reads the namespace without changing it, and ``choose_backend`` picks a backend from the result.

If a new backend accepts iptables syntax, subclass ``Xtables`` (``core/kernel/netfilter/xtables.py``). Register it in
``detect.py``, and in ``xtables_adapter`` in ``core/reconciler/kernel_access.py``. It must pass
``tests/netns/core/test_xtables_contract.py``.

A backend with a different syntax needs a renderer like ``core/render/nftables.py`` and a reconciler like
``core/reconciler/nft_reconcile.py``.

``auto`` fails if no installed tool can read the namespace's iptables rules, because they may already intercept traffic.
With an explicit backend, that is only a warning.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Literal

from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netfilter.xtables import (
    Variant,
    Xtables,
    legacy_module_problem,
    legacy_needs_root,
    nft_module_problem,
    tool_name,
)
from meshnet.core.kernel.process.run import find_program, install_hint, run
from meshnet.core.kernel.process.tasks import Task, try_all
from meshnet.core.model import names
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError, ToolError, UnsupportedError
from meshnet.core.model.text import printable, split_tokens
from meshnet.core.model.value import rare_value, replace

Backend = Literal["iptables-nft", "iptables-legacy", "libiptc", "nftables"]

VARIANTS: tuple[Variant, ...] = ("nft", "legacy")
COUNTERS_RULE_SEPARATOR = "] -A "
"""Separates a rule's counters from its chain in ``iptables-save -c`` output."""
BACKEND: dict[Variant, Backend] = {"nft": "iptables-nft", "legacy": "iptables-legacy"}


@rare_value
class VariantState:
    """The state of one iptables variant for one address family.

    ``installed``: its tools are installed and the kernel supports them.
    ``problem``: why it cannot be used, or "".
    ``text``: the iptables-save output, kept so that callers need not run the tool again.
    ``has_unreadable_tables``: tables exist, but the tool to read them is not installed.
    """

    variant: Variant
    installed: bool
    managed_rules: int = 0
    foreign_rules: int = 0
    problem: str = ""
    text: str = ""
    has_unreadable_tables: bool = False

    @property
    def usable(self) -> bool:
        return self.installed and not self.problem


HIDDEN_LEGACY_STATE = VariantState(
    "legacy", installed=False, problem="only root can list its tables", has_unreadable_tables=True
)


@rare_value
class FamilyState:
    """The state of both iptables variants for one address family.

    ``default_variant`` is the variant that the plain ``iptables`` command uses, or "" if that command is missing.
    ``default_program`` identifies the program behind that command, such as "xtables-nft-multi".
    """

    family: Family
    variants: tuple[VariantState, ...]
    default_variant: Variant | Literal[""] = ""
    default_program: str = ""

    @property
    def usable(self) -> bool:
        """Whether any variant is usable for this family. Some images ship only the IPv4 tools."""
        return any(state.usable for state in self.variants)

    def for_variant(self, variant: Variant) -> VariantState:
        return next(state for state in self.variants if state.variant == variant)


@rare_value
class BackendChoice:
    """The chosen backend and a human-readable reason for the choice. ``has_rival``: another one has rules too."""

    backend: Backend
    reason: str
    has_rival: bool = False

    @property
    def is_usual(self) -> bool:
        return self.backend != "iptables-legacy" and not self.has_rival


def inspect_iptables(
    families: tuple[Family, ...] = (4, 6),
    while_waiting: Callable[[], object] | None = None,
    *,
    find_default: bool = True,
) -> tuple[FamilyState, ...]:
    """Return the iptables state of each family, without creating any tables.

    A missing tool is not an error. iptables-save runs in the background, and ``while_waiting`` is called meanwhile so
    that the caller can do other work. Only ``choose_backend`` needs ``find_default``, which may run a program.
    """
    pairs = [(family, variant) for family in families for variant in VARIANTS]
    hidden = {(family, "legacy"): HIDDEN_LEGACY_STATE for family in families if legacy_needs_root(family)}
    installed = [pair for pair in pairs if pair not in hidden and not _missing_tool(*pair)]
    outputs = dict(zip(installed, try_all(_begin_save, installed, while_waiting), strict=True))
    states = {pair: hidden.get(pair) or _variant_state(*pair, outputs.get(pair)) for pair in pairs}
    _mark_unsupported_variants(states)
    default_variant, default_program = _default_variant(families if find_default else ())
    return tuple(
        FamilyState(family, tuple(states[family, variant] for variant in VARIANTS), default_variant, default_program)
        for family in families
    )


def _mark_unsupported_variants(states: dict[tuple[Family, Variant], VariantState]) -> None:
    """Set ``installed=False`` in ``states`` for variants whose kernel modules are missing.

    The legacy check can load a kernel module, so it is skipped if the nft variant works.
    """
    for variant, check_modules in (("nft", nft_module_problem), ("legacy", legacy_module_problem)):
        installed = {key: state for key, state in states.items() if state.variant == variant and state.installed}
        if not installed:
            continue
        # iptables-save is skipped when the kernel has no tables, so any output or error means that tables exist.
        kernel_has_tables = any(state.text or state.problem for state in installed.values())
        if kernel_has_tables:  # so the modules are already loaded
            return
        problem = check_modules()
        if not problem:
            return
        for key, state in installed.items():
            states[key] = replace(state, installed=False, problem=problem)


def managed_tables() -> tuple[str, ...]:
    """Return the names of meshnet's nftables tables, recognised by their comment. Works without ``nft`` installed."""
    return tuple(name for name, comment in nft_table.inet_tables() if comment.startswith(names.COMMENT_PREFIX))


def has_nft() -> bool:
    return find_program("nft") is not None


def choose_backend(
    states: Sequence[FamilyState], meshnet_tables: Sequence[str] = (), *, nft_installed: bool = False
) -> BackendChoice:
    """Choose one backend for all the given address families.

    ``meshnet_tables`` names the nftables tables that meshnet has already created. The order of preference is:

    1. nftables, if meshnet already has an nftables table.
    2. The iptables variant with the most managed rules or, if there are none, the most foreign rules.
    3. The variant that the ``iptables`` command runs, then iptables-nft, then iptables-legacy.
    4. nftables, if no iptables variant is usable.

    libiptc is never chosen automatically. Raises UnsupportedError if a required tool is missing, and ToolError if a
    tool fails to read the rules.
    """
    _require_readable(states)
    managed_variants = [
        variant for variant in VARIANTS if any(state.for_variant(variant).managed_rules for state in states)
    ]
    if meshnet_tables:
        other_backends = " and ".join(BACKEND[variant] for variant in managed_variants)
        note = f" (it also has active rules in {other_backends})" if other_backends else ""
        reason = f"meshnet already manages table inet {printable(meshnet_tables[0])}{note}"
        return BackendChoice("nftables", reason, has_rival=bool(other_backends))
    usable = tuple(variant for variant in VARIANTS if all(state.for_variant(variant).usable for state in states))
    unusable_variant_errors = [
        f"iptables-{variant} has meshnet rules but cannot be used"
        for variant in managed_variants
        if variant not in usable
    ]
    unreadable_warnings = describe_unreadable(states)
    if usable and not unusable_variant_errors:
        choice = _choose_variant(states, usable)
        reason = "; ".join((choice.reason, *unreadable_warnings))
        return BackendChoice(choice.backend, reason, choice.has_rival or bool(unreadable_warnings))
    if unusable_variant_errors or unreadable_warnings:
        # Don't fall back to nftables: the iptables rules would stay active, so traffic could be intercepted twice.
        hint = (
            f"{install_hint('iptables')}\n"
            "or use the nftables backend (any iptables rules stay active and may also intercept traffic)"
        )
        raise UnsupportedError((*unusable_variant_errors, *_describe_unusable(states)), hint=hint)
    if not nft_installed:
        raise UnsupportedError((*_describe_unusable(states), "nft is not installed"), hint=install_hint("nft"))
    problems = dict.fromkeys(state.problem for state in states[0].variants if not state.usable)
    return BackendChoice("nftables", f"no rules yet, and iptables cannot be used: {', '.join(problems)}")


def _require_readable(states: Sequence[FamilyState]) -> None:
    """Raise ToolError if an installed tool failed to read the rules.

    Falling back to the other variant would be unsafe, because the unreadable rules are still active.
    """
    for state in states:
        for variant_state in state.variants:
            if variant_state.installed and variant_state.problem:
                tool = tool_name(state.family, variant_state.variant)
                raise ToolError(f"{tool} cannot read the active rules", detail=variant_state.problem)


def describe_unreadable(states: Sequence[FamilyState]) -> tuple[str, ...]:
    """Return a message for each variant that has tables but no installed tool to read them."""
    return _describe_unusable(states, only_unreadable=True)


def is_managed_rule(rule: str) -> bool:
    """Return whether a rule is in a meshnet chain, jumps to one, or has a meshnet comment.

    ``rule`` is the text after ``-A``, starting with the chain name.
    """
    if rule.startswith(names.CHAIN_PREFIX):
        return True
    tokens = split_tokens(rule)
    if _option_value("--comment", tokens).startswith(names.COMMENT_PREFIX):
        return True
    return any(_option_value(option, tokens).startswith(names.CHAIN_PREFIX) for option in ("-j", "-g"))


def _count_managed_rules(text: str) -> int:
    """Count meshnet's rules in ``iptables-save -c`` output.

    For speed, only lines that contain meshnet's chain or comment prefix are parsed.
    """
    candidate_lines = _lines_containing(text, names.CHAIN_PREFIX) | _lines_containing(text, names.COMMENT_PREFIX)
    count = 0
    for line in candidate_lines.values():
        counters, _, rule = line.partition(COUNTERS_RULE_SEPARATOR)
        if counters.startswith("[") and is_managed_rule(rule):
            count += 1
    return count


def _lines_containing(text: str, substring: str) -> dict[int, str]:
    """Return the lines that contain ``substring``, keyed by their offset in ``text``."""
    lines = {}
    line_end = 0
    while (match_offset := text.find(substring, line_end)) >= 0:
        line_start = text.rfind("\n", 0, match_offset) + 1
        line_end = text.find("\n", match_offset)
        if line_end < 0:
            line_end = len(text)
        lines[line_start] = text[line_start:line_end]
    return lines


def _option_value(option: str, tokens: list[str]) -> str:
    """Return the value after the first occurrence of ``option``, or "" if there is none."""
    return tokens[tokens.index(option) + 1] if option in tokens[:-1] else ""


def _choose_variant(states: Sequence[FamilyState], usable: tuple[Variant, ...]) -> BackendChoice:
    """Choose a usable variant. Prefer one with meshnet's rules, then one with foreign rules, then the default."""
    managed = {variant: sum(state.for_variant(variant).managed_rules for state in states) for variant in usable}
    foreign = {variant: sum(state.for_variant(variant).foreign_rules for state in states) for variant in usable}
    for counts, label in ((managed, "meshnet rules"), (foreign, "foreign rules")):
        candidates = [variant for variant in usable if counts[variant]]
        if candidates:
            return _choose_by_rule_count(candidates, counts, label)
    default = next((state.default_variant for state in states if state.default_variant), "")
    if default and default in usable:
        program = next(state.default_program for state in states if state.default_variant)
        return BackendChoice(BACKEND[default], f"no rules yet, and the iptables command runs {program}")
    note = "" if default else " (there is no plain iptables command)"
    tool = tool_name(states[0].family, usable[0])
    return BackendChoice(BACKEND[usable[0]], f"no rules yet, and {tool} is installed{note}")


def _choose_by_rule_count(candidates: list[Variant], counts: dict[Variant, int], label: str) -> BackendChoice:
    """Choose the variant with the most rules. ``label`` names what was counted, such as "foreign rules"."""
    best = max(candidates, key=lambda variant: counts[variant])
    reason = f"{BACKEND[best]} has {counts[best]} {label}"
    others = [f"{BACKEND[other]} has {counts[other]}" for other in candidates if other != best]
    if others:
        reason += f" ({', '.join(others)}; both are active, and the one loaded last takes precedence)"
    return BackendChoice(BACKEND[best], reason, has_rival=bool(others))


def _describe_unusable(states: Sequence[FamilyState], *, only_unreadable: bool = False) -> tuple[str, ...]:
    """Return one message for each family and variant that cannot be used, with the reason.

    With ``only_unreadable``, include only variants that have tables but no tool to read them.
    """
    return tuple(
        f"IPv{state.family} with iptables-{variant_state.variant}: {variant_state.problem}"
        for state in states
        for variant_state in state.variants
        if not variant_state.usable and (variant_state.has_unreadable_tables or not only_unreadable)
    )


def _missing_tool(family: Family, variant: Variant) -> str:
    """Return the name of the variant's first missing program, or "" if both save and restore are installed."""
    tools = (tool_name(family, variant, verb) for verb in ("save", "restore"))
    return next((tool for tool in tools if not find_program(tool)), "")


def _begin_save(family_and_variant: tuple[Family, Variant]) -> Task[str]:
    family, variant = family_and_variant
    return Xtables(variant).begin_save(family, counters=True)


def _variant_state(family: Family, variant: Variant, output: str | MeshnetError | None) -> VariantState:
    """Build a variant's state from the result of iptables-save.

    ``output`` is the text it printed, the error it failed with, or None if it is not installed.
    """
    if output is None:
        return _state_without_tools(family, variant)
    if isinstance(output, MeshnetError):
        return VariantState(variant, installed=True, problem="; ".join(line.strip() for line in output.lines()))
    managed = _count_managed_rules(output)
    foreign = output.count(COUNTERS_RULE_SEPARATOR) - managed
    if not managed:
        # An interrupted removal can leave empty meshnet chains. Count them, so this variant is chosen and cleaned up.
        managed = output.count(f"\n:{names.CHAIN_PREFIX}")
    return VariantState(variant, installed=True, managed_rules=managed, foreign_rules=foreign, text=output)


def _state_without_tools(family: Family, variant: Variant) -> VariantState:
    """Build the state of a variant whose tools are not installed.

    The namespace may still have rules in this variant, for example from a CNI plugin or an init container.
    """
    try:
        has_tables = bool(Xtables(variant).existing_tables(family))
    except MeshnetError as error:
        return VariantState(variant, installed=False, problem="; ".join(line.strip() for line in error.lines()))
    prefix = "tables exist, but " if has_tables else ""
    return VariantState(
        variant,
        installed=False,
        problem=f"{prefix}{_missing_tool(family, variant)} is not installed",
        has_unreadable_tables=has_tables,
    )


def _default_variant(families: Sequence[Family]) -> tuple[Variant | Literal[""], str]:
    """Return which variant the plain ``iptables`` or ``ip6tables`` command uses, as (variant, evidence).

    The evidence is the command's symlink target, such as "xtables-nft-multi", or else its ``--version`` output. Returns
    ("", "") if neither command works.
    """
    for family in families:
        command = "ip6tables" if family == 6 else "iptables"
        path = find_program(command)
        if path is None:
            continue
        binary = os.path.basename(os.path.realpath(path))
        for variant in VARIANTS:
            if binary in (f"xtables-{variant}-multi", tool_name(family, variant)):
                return variant, binary
        result = run([command, "--version"], timeout=10.0)
        if result.ok:
            version = result.out.strip()
            return ("nft" if "nf_tables" in version else "legacy"), version
    return "", ""
