"""Which iptables variant a namespace is used with: look without creating anything, then choose and say why.

Rules of both variants can be in force at once, and then the hook that was registered last wins; so the choice goes to
where rules already are. Gathering touches the host, ``choose_backend`` is a pure function of what was found.
"""

from __future__ import annotations

import posix

from meshnet.kernel import nft_table
from meshnet.kernel.run import find_program, install_hint, run
from meshnet.kernel.tasks import try_all
from meshnet.kernel.xtables import Xtables, missing_extension, missing_tables, tool_name
from meshnet.model import names
from meshnet.model.errors import MeshnetError, ToolError, UnsupportedError
from meshnet.model.text import printable, split_tokens
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Literal

    from meshnet.kernel.tasks import Task
    from meshnet.kernel.xtables import Variant
    from meshnet.model.cidr import Family

    Backend = Literal["iptables-nft", "iptables-legacy", "libiptc", "nftables"]

VARIANTS: tuple[Variant, ...] = ("nft", "legacy")
RULE = "] -A "
"""Between the counters of a rule and its chain."""
LINKS = 40
"""As many as the kernel follows (MAXSYMLINKS of linux/namei.h)."""
BACKEND: dict[Variant, Backend] = {"nft": "iptables-nft", "legacy": "iptables-legacy"}


@value
class VariantState:
    """What one variant holds for one family: rules of ours, of others; ``problem`` when it couldn't be read.

    ``installed``: the tools are there, and the kernel takes their rules. ``unread``: there are tables and no tool to
    read them. ``text`` is what iptables-save printed, so that it need not be asked again.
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
    """What was found for one family, and what the plain name ``iptables`` stands for (empty: not installed), or
    ``ip6tables`` if only that is installed.

    ``known_by``: the program that the name leads to, or what that calls itself.
    """

    family: Family
    variants: tuple[VariantState, ...]
    system: Variant | Literal[""] = ""
    known_by: str = ""

    @property
    def usable(self) -> bool:
        """Whether any variant can be used for this family; an image may have the IPv4 tools alone."""
        return any(item.usable for item in self.variants)

    def for_variant(self, variant: Variant) -> VariantState:
        return next(item for item in self.variants if item.variant == variant)


@value
class BackendChoice:
    """The backend and the evidence it was chosen on, as a sentence."""

    backend: Backend
    reason: str


def inspect_iptables(
    families: tuple[Family, ...] = (4, 6), while_waiting: Callable[[], object] | None = None
) -> tuple[FamilyState, ...]:
    """Look at the namespace that the calling thread is in. Creates no table, needs no tool to be there.

    A tool is started only where the kernel says that there are tables; ``meanwhile`` is done while they read.
    """
    pairs = [(family, variant) for family in families for variant in VARIANTS]
    looked = [pair for pair in pairs if not _missing(*pair)]
    said = dict(zip(looked, try_all(_begin_look, looked, while_waiting), strict=True))
    found = {pair: _found(*pair, said.get(pair)) for pair in pairs}
    _ask_kernel(found)
    system = next((known for known in map(_system, families) if known[0]), ("", ""))
    return tuple(
        FamilyState(family, tuple(found[family, variant] for variant in VARIANTS), *system) for family in families
    )


def _ask_kernel(found: dict[tuple[Family, Variant], VariantState]) -> None:
    """Mark variants that are installed and that the kernel has no modules for, where no table proves that it has."""
    for variant, missing in (("nft", missing_extension), ("legacy", missing_tables)):
        installed = [pair for pair, one in found.items() if pair[1] == variant and one.installed]
        if any(found[pair].text or found[pair].problem for pair in installed):
            return
        problem = missing() if installed else ""
        if installed and not problem:
            return  # without a look at legacy, which may start modprobe
        found.update({pair: VariantState(pair[1], False, problem=problem) for pair in installed})


def managed_tables() -> tuple[str, ...]:
    """The tables of nftables that are ours, by their comment. Needs no program, and reads nothing else of others'."""
    return tuple(name for name, said in nft_table.inet_tables() if said.startswith(names.COMMENT_PREFIX))


def has_nft() -> bool:
    return find_program("nft") is not None


def choose_backend(seen: Sequence[FamilyState], tables: Sequence[str] = (), *, nft: bool = False) -> BackendChoice:
    """The backend for families looked at together. UnsupportedError if a family has no tool, ToolError if one fails.

    ``nftables`` when there are ``tables`` of ours in it; else the variant that holds rules of ours; else the one with
    more foreign rules; else what the plain name ``iptables`` stands for; else nft, else legacy. If no variant can be
    used, ``nftables`` if its program is installed (``nft``). ``libiptc`` is never chosen by itself.
    """
    _require_readable(seen)
    if tables:
        also = [
            tool_name(4, variant)
            for variant in VARIANTS
            if any(item.for_variant(variant).managed_rules for item in seen)
        ]
        more = f" (rules of ours are in {' and '.join(also)} too: all are in force)" if also else ""
        return BackendChoice("nftables", f"table inet {printable(tables[0])} is ours{more}")
    usable = tuple(variant for variant in VARIANTS if all(item.for_variant(variant).usable for item in seen))
    stuck = [
        variant
        for variant in VARIANTS
        if variant not in usable and any(item.for_variant(variant).managed_rules for item in seen)
    ]
    if not usable or stuck:
        # Our rules in a variant that can't be used for all families: a second set in the other variant would
        # capture twice, so there is no right choice until the tool is there.
        if stuck or unreadable_variants(seen):
            held = tuple(f"iptables-{variant} holds rules of ours" for variant in stuck)
            hint = f"{install_hint('iptables')}, or choose the backend nftables if these rules don't intercept traffic"
            raise UnsupportedError((*held, *_lacking(seen)), hint=hint)
        if nft:
            problems = dict.fromkeys(found.problem for found in seen[0].variants if not found.usable)
            return BackendChoice("nftables", f"no rules yet, and iptables can't be used: {', '.join(problems)}")
        raise UnsupportedError((*_lacking(seen), "nft is missing"), hint=install_hint("nft"))
    choice = _chosen(seen, usable)
    return BackendChoice(choice.backend, "; ".join((choice.reason, *unreadable_variants(seen))))


def _require_readable(seen: Sequence[FamilyState]) -> None:
    """Raise ToolError if a tool fails. The other variant is no way out: a pod can have rules that no tool can print."""
    for item in seen:
        for found in item.variants:
            if found.installed and found.problem:
                tool = tool_name(item.family, found.variant)
                raise ToolError(f"{tool} can't read the rules that are in force", detail=found.problem)


def unreadable_variants(seen: Sequence[FamilyState]) -> tuple[str, ...]:
    """The variants that have tables here and no tool to read them."""
    return _lacking(seen, only_unreadable=True)


def is_managed_rule(rule: str) -> bool:
    """Whether a rule is ours, from its chain on: it is in a chain of ours, jumps to one, or carries our comment."""
    if rule.startswith(names.CHAIN_PREFIX):
        return True
    parts = split_tokens(rule)
    if _behind("--comment", parts).startswith(names.COMMENT_PREFIX):
        return True
    return any(_behind(option, parts).startswith(names.CHAIN_PREFIX) for option in ("-j", "-g"))


def _count_ours(text: str) -> int:
    """The rules of ours in a saved text, of which only the lines with our words are looked at."""
    count = 0
    found = {word: text.find(word) for word in (names.CHAIN_PREFIX, names.COMMENT_PREFIX)}
    while places := [place for place in found.values() if place >= 0]:
        start, end = text.rfind("\n", 0, min(places)) + 1, text.find("\n", min(places))
        end = len(text) if end < 0 else end
        count += text.startswith("[", start) and is_managed_rule(text[start:end].partition(RULE)[2])
        found = {word: text.find(word, end) if 0 <= place < end else place for word, place in found.items()}
    return count


def _behind(option: str, parts: list[str]) -> str:
    """An option's word, or nothing. A rule has one target; of several comments the first one counts."""
    return parts[parts.index(option) + 1] if option in parts[:-1] else ""


def _chosen(seen: Sequence[FamilyState], usable: tuple[Variant, ...]) -> BackendChoice:
    ours = {variant: sum(item.for_variant(variant).managed_rules for item in seen) for variant in usable}
    foreign = {variant: sum(item.for_variant(variant).foreign_rules for item in seen) for variant in usable}
    for count, whose in ((ours, "rules of ours"), (foreign, "foreign rules")):
        holders = [variant for variant in usable if count[variant]]
        if holders:
            return _by_count(holders, count, whose)
    system = next((item.system for item in seen if item.system), "")
    if system and system in usable:
        known_by = next(item.known_by for item in seen if item.system)
        return BackendChoice(BACKEND[system], f"no rules yet, and iptables is {known_by}")
    which = "no rules yet, and the plain name iptables is not installed" if not system else "no rules yet"
    return BackendChoice(BACKEND[usable[0]], f"{which}: {tool_name(seen[0].family, usable[0])} is there")


def _by_count(holders: list[Variant], count: dict[Variant, int], whose: str) -> BackendChoice:
    best = max(holders, key=lambda variant: count[variant])
    reason = f"{tool_name(4, best)} holds {count[best]} {whose}"
    others = [f"{tool_name(4, other)} holds {count[other]}" for other in holders if other != best]
    if others:
        reason += f" ({', '.join(others)} too: both are in force, and the hook registered last wins)"
    return BackendChoice(BACKEND[best], reason)


def _lacking(seen: Sequence[FamilyState], *, only_unreadable: bool = False) -> tuple[str, ...]:
    """Per family what is missing, so that an image with IPv4 tools alone is told apart from one without any."""
    return tuple(
        f"IPv{item.family} with {found.variant}: {found.problem}"
        for item in seen
        for found in item.variants
        if not found.usable and (found.has_unreadable_tables or not only_unreadable)
    )


def _missing(family: Family, variant: Variant) -> str:
    """The first program of a variant that isn't installed."""
    return next(
        (tool for verb in ("save", "restore") if not find_program(tool := tool_name(family, variant, verb))), ""
    )


def _begin_look(asked: tuple[Family, Variant]) -> Task[str]:
    family, variant = asked
    return Xtables(variant).begin_save(family, counters=True)


def _found(family: Family, variant: Variant, said: str | MeshnetError | None) -> VariantState:
    if said is None:
        return _absent(family, variant)
    if isinstance(said, MeshnetError):
        return VariantState(variant, True, problem="; ".join(line.strip() for line in said.lines()))
    mine = _count_ours(said)
    foreign = said.count(RULE) - mine
    if not mine:  # a remove that was killed leaves chains without rules: that is where the next one has to go
        mine = said.count(f"\n:{names.CHAIN_PREFIX}")
    return VariantState(variant, True, mine, foreign, text=said)


def _absent(family: Family, variant: Variant) -> VariantState:
    """Rules may be there without the tool: loaded from the host, by a CNI plugin or an injector's image."""
    try:
        unread = bool(Xtables(variant).existing_tables(family))
    except MeshnetError as error:
        return VariantState(variant, False, problem="; ".join(line.strip() for line in error.lines()))
    there = "tables exist, but " if unread else ""
    return VariantState(
        variant, False, problem=f"{there}{_missing(family, variant)} is missing", has_unreadable_tables=unread
    )


def _system(family: Family) -> tuple[Variant | Literal[""], str]:
    """Debian, Red Hat and Alpine have one program for each variant, and the plain name is a link to it.

    Where it is anything else, a wrapper or a program from before the variants, it is asked: ``iptables v1.8.9
    (nf_tables)``; before 1.8 there was only legacy.
    """
    name = "ip6tables" if family == 6 else "iptables"
    path = find_program(name)
    if path is None:
        return "", ""
    linked = _end_of_links(path).rpartition("/")[2]
    for variant in VARIANTS:
        if linked in (f"xtables-{variant}-multi", tool_name(family, variant)):
            return variant, linked
    ran = run([name, "--version"], timeout=10.0)
    if not ran.ok:
        return "", ""
    version = ran.out.strip()
    return ("nft" if "nf_tables" in version else "legacy"), version


def _end_of_links(path: str) -> str:
    for _ in range(LINKS):
        try:
            target = posix.readlink(path)
        except OSError:  # no link
            break
        path = target if target.startswith("/") else f"{path.rpartition('/')[0]}/{target}"
    return path
