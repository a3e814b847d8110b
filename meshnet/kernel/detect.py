"""Detect which packet filter backend to use in the current network namespace.

iptables has two variants, nft and legacy. Both can have active rules at the same time, in which case the one that
registered its hook last wins. meshnet therefore prefers the variant that already has rules. "Managed" rules are those
that meshnet created, and all others are "foreign".

``inspect_iptables`` reads the namespace without changing it. ``choose_backend`` decides from the result.
"""

from __future__ import annotations

import posix

from meshnet.kernel import nft_table
from meshnet.kernel.run import find_program, install_hint, run
from meshnet.kernel.tasks import try_all
from meshnet.kernel.xtables import Xtables, legacy_module_problem, nft_module_problem, tool_name
from meshnet.model import names
from meshnet.model.errors import MeshnetError, ToolError, UnsupportedError
from meshnet.model.text import printable, split_tokens
from meshnet.model.value import replace, value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Literal

    from meshnet.kernel.tasks import Task
    from meshnet.kernel.xtables import Variant
    from meshnet.model.cidr import Family

    Backend = Literal["iptables-nft", "iptables-legacy", "libiptc", "nftables"]

VARIANTS: tuple[Variant, ...] = ("nft", "legacy")
RULE_MARKER = "] -A "
"""Separates a rule's counters from its chain in ``iptables-save -c`` output."""
MAX_SYMLINKS = 40
"""The kernel's own limit (MAXSYMLINKS in linux/namei.h)."""
BACKEND: dict[Variant, Backend] = {"nft": "iptables-nft", "legacy": "iptables-legacy"}


@value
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


@value
class FamilyState:
    """The state of both iptables variants for one address family.

    ``default_variant`` is the variant that the plain ``iptables`` command (or else ``ip6tables``) runs, or "" if
    neither is installed. ``default_program`` is that command's symlink target or version string.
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


@value
class BackendChoice:
    """The chosen backend and a human-readable reason for the choice."""

    backend: Backend
    reason: str


def inspect_iptables(
    families: tuple[Family, ...] = (4, 6), while_waiting: Callable[[], object] | None = None
) -> tuple[FamilyState, ...]:
    """Return the iptables state of each family, without creating any tables.

    iptables-save only runs where tables exist, and a missing tool is not an error. ``while_waiting`` is called while
    the tools run, so that the caller can do other work in parallel.
    """
    pairs = [(family, variant) for family in families for variant in VARIANTS]
    installed = [pair for pair in pairs if not _missing_tool(*pair)]
    outputs = dict(zip(installed, try_all(_begin_save, installed, while_waiting), strict=True))
    states = {pair: _variant_state(*pair, outputs.get(pair)) for pair in pairs}
    _mark_unsupported_variants(states)
    default = next((result for result in map(_default_variant, families) if result != ("", "")), ("", ""))
    return tuple(
        FamilyState(family, tuple(states[family, variant] for variant in VARIANTS), *default) for family in families
    )


def _mark_unsupported_variants(states: dict[tuple[Family, Variant], VariantState]) -> None:
    """Mark variants whose kernel modules are missing as not installed, updating ``states`` in place.

    Stops at the first variant that the kernel supports.
    """
    for variant, check_modules in (("nft", nft_module_problem), ("legacy", legacy_module_problem)):
        installed = [(family, name) for (family, name), state in states.items() if name == variant and state.installed]
        if any(states[key].text or states[key].problem for key in installed):
            return  # tables exist, so the modules must be loaded
        problem = check_modules() if installed else ""
        if installed and not problem:
            return  # avoid checking legacy, which may run modprobe
        states.update({key: replace(states[key], installed=False, problem=problem) for key in installed})


def managed_tables() -> tuple[str, ...]:
    """Return the names of meshnet's nftables tables, recognised by their comment. Works without ``nft`` installed."""
    return tuple(name for name, comment in nft_table.inet_tables() if comment.startswith(names.COMMENT_PREFIX))


def has_nft() -> bool:
    return find_program("nft") is not None


def choose_backend(states: Sequence[FamilyState], tables: Sequence[str] = (), *, nft: bool = False) -> BackendChoice:
    """Choose one backend for all the given address families.

    ``tables`` are meshnet's existing nftables tables, and ``nft`` is whether the nft program is installed. The order of
    preference is:

    1. nftables, if meshnet already has a table there.
    2. The iptables variant with the most managed rules, then the one with the most foreign rules.
    3. The variant that the ``iptables`` command runs, then iptables-nft, then iptables-legacy.
    4. nftables, if no iptables variant is usable.

    libiptc is never chosen automatically. Raises UnsupportedError if a required tool is missing, and ToolError if a
    tool fails to read the rules.
    """
    _require_readable(states)
    if tables:
        other_tools = [
            tool_name(4, variant)
            for variant in VARIANTS
            if any(state.for_variant(variant).managed_rules for state in states)
        ]
        note = f" (it also has active rules in {' and '.join(other_tools)})" if other_tools else ""
        return BackendChoice("nftables", f"meshnet already manages table inet {printable(tables[0])}{note}")
    usable = tuple(variant for variant in VARIANTS if all(state.for_variant(variant).usable for state in states))
    unusable_with_rules = [
        variant
        for variant in VARIANTS
        if variant not in usable and any(state.for_variant(variant).managed_rules for state in states)
    ]
    if not usable or unusable_with_rules:
        # Existing rules cannot be updated without their tool, and a second set in another backend would intercept
        # traffic twice.
        if unusable_with_rules or unreadable_variants(states):
            conflicts = tuple(
                f"iptables-{variant} has meshnet rules but cannot be used" for variant in unusable_with_rules
            )
            hint = f"{install_hint('iptables')}, or use the nftables backend if these rules do not intercept traffic"
            raise UnsupportedError((*conflicts, *_describe_unusable(states)), hint=hint)
        if nft:
            problems = dict.fromkeys(
                variant_state.problem for variant_state in states[0].variants if not variant_state.usable
            )
            return BackendChoice("nftables", f"no rules yet, and iptables cannot be used: {', '.join(problems)}")
        raise UnsupportedError((*_describe_unusable(states), "nft is not installed"), hint=install_hint("nft"))
    choice = _choose_variant(states, usable)
    return BackendChoice(choice.backend, "; ".join((choice.reason, *unreadable_variants(states))))


def _require_readable(states: Sequence[FamilyState]) -> None:
    """Raise ToolError if an installed tool failed to read the rules.

    Falling back to the other variant would be unsafe, because the unreadable rules are still active.
    """
    for state in states:
        for variant_state in state.variants:
            if variant_state.installed and variant_state.problem:
                tool = tool_name(state.family, variant_state.variant)
                raise ToolError(f"{tool} cannot read the active rules", detail=variant_state.problem)


def unreadable_variants(states: Sequence[FamilyState]) -> tuple[str, ...]:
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
    count = 0
    next_match = {prefix: text.find(prefix) for prefix in (names.CHAIN_PREFIX, names.COMMENT_PREFIX)}
    while offsets := [offset for offset in next_match.values() if offset >= 0]:
        start, end = text.rfind("\n", 0, min(offsets)) + 1, text.find("\n", min(offsets))
        end = len(text) if end < 0 else end
        counters, _, rule = text[start:end].partition(RULE_MARKER)
        if counters.startswith("[") and is_managed_rule(rule):
            count += 1
        next_match = {
            prefix: text.find(prefix, end) if 0 <= offset < end else offset for prefix, offset in next_match.items()
        }
    return count


def _option_value(option: str, tokens: list[str]) -> str:
    """Return the value after the first occurrence of ``option``, or "" if there is none."""
    return tokens[tokens.index(option) + 1] if option in tokens[:-1] else ""


def _choose_variant(states: Sequence[FamilyState], usable: tuple[Variant, ...]) -> BackendChoice:
    """Choose among usable variants: by managed rules, then by foreign rules, then by the system default."""
    managed = {variant: sum(state.for_variant(variant).managed_rules for state in states) for variant in usable}
    foreign = {variant: sum(state.for_variant(variant).foreign_rules for state in states) for variant in usable}
    for counts, label in ((managed, "meshnet rules"), (foreign, "foreign rules")):
        candidates = [variant for variant in usable if counts[variant]]
        if candidates:
            return _choose_by_rule_count(candidates, counts, label)
    default = next((state.default_variant for state in states if state.default_variant), "")
    if default and default in usable:
        program = next(state.default_program for state in states if state.default_variant)
        return BackendChoice(BACKEND[default], f"no rules yet, and iptables is {program}")
    note = "" if default else " (there is no plain iptables command)"
    tool = tool_name(states[0].family, usable[0])
    return BackendChoice(BACKEND[usable[0]], f"no rules yet, and {tool} is installed{note}")


def _choose_by_rule_count(candidates: list[Variant], counts: dict[Variant, int], label: str) -> BackendChoice:
    """Choose the candidate with the most rules. ``label`` describes them in the reason, such as "foreign rules"."""
    best = max(candidates, key=lambda variant: counts[variant])
    reason = f"{tool_name(4, best)} has {counts[best]} {label}"
    others = [f"{tool_name(4, other)} has {counts[other]}" for other in candidates if other != best]
    if others:
        reason += f" ({', '.join(others)}; both are active, and the one loaded last takes precedence)"
    return BackendChoice(BACKEND[best], reason)


def _describe_unusable(states: Sequence[FamilyState], *, only_unreadable: bool = False) -> tuple[str, ...]:
    """Return one message for each family and variant that cannot be used, with the reason."""
    return tuple(
        f"IPv{state.family} with iptables-{variant_state.variant}: {variant_state.problem}"
        for state in states
        for variant_state in state.variants
        if not variant_state.usable and (variant_state.has_unreadable_tables or not only_unreadable)
    )


def _missing_tool(family: Family, variant: Variant) -> str:
    """Return the name of the variant's first missing program, or "" if both save and restore are installed."""
    return next(
        (tool for verb in ("save", "restore") if not find_program(tool := tool_name(family, variant, verb))), ""
    )


def _begin_save(family_and_variant: tuple[Family, Variant]) -> Task[str]:
    family, variant = family_and_variant
    return Xtables(variant).begin_save(family, counters=True)


def _variant_state(family: Family, variant: Variant, output: str | MeshnetError | None) -> VariantState:
    """Build a variant's state from its iptables-save output, its error, or None if the tool is not installed."""
    if output is None:
        return _state_without_tools(family, variant)
    if isinstance(output, MeshnetError):
        return VariantState(variant, True, problem="; ".join(line.strip() for line in output.lines()))
    managed = _count_managed_rules(output)
    foreign = output.count(RULE_MARKER) - managed
    if not managed:  # an interrupted remove can leave empty chains, and the next run must pick this variant to clean up
        managed = output.count(f"\n:{names.CHAIN_PREFIX}")
    return VariantState(variant, True, managed, foreign, text=output)


def _state_without_tools(family: Family, variant: Variant) -> VariantState:
    """Build the state of a variant whose tools are not installed.

    It may still have rules, loaded from the host, by a CNI plugin or from an init container.
    """
    try:
        has_tables = bool(Xtables(variant).existing_tables(family))
    except MeshnetError as error:
        return VariantState(variant, False, problem="; ".join(line.strip() for line in error.lines()))
    prefix = "tables exist, but " if has_tables else ""
    return VariantState(
        variant,
        False,
        problem=f"{prefix}{_missing_tool(family, variant)} is not installed",
        has_unreadable_tables=has_tables,
    )


def _default_variant(family: Family) -> tuple[Variant | Literal[""], str]:
    """Return the variant that plain ``iptables`` runs, and the symlink target or version string that shows it.

    On Debian, Red Hat and Alpine the command is a symlink to the variant's binary. Otherwise this runs ``--version``,
    which prints something like ``iptables v1.8.9 (nf_tables)``. Versions before 1.8 are always legacy. Returns ("", "")
    if the command is missing or fails.
    """
    name = "ip6tables" if family == 6 else "iptables"
    path = find_program(name)
    if path is None:
        return "", ""
    binary = _resolve_symlinks(path).rpartition("/")[2]
    for variant in VARIANTS:
        if binary in (f"xtables-{variant}-multi", tool_name(family, variant)):
            return variant, binary
    result = run([name, "--version"], timeout=10.0)
    if not result.ok:
        return "", ""
    version = result.out.strip()
    return ("nft" if "nf_tables" in version else "legacy"), version


def _resolve_symlinks(path: str) -> str:
    for _ in range(MAX_SYMLINKS):
        try:
            target = posix.readlink(path)
        except OSError:  # not a symlink
            break
        path = target if target.startswith("/") else f"{path.rpartition('/')[0]}/{target}"
    return path
