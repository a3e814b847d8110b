"""Load the iptables dumps and listings of a text, before and between its commands."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError, RuleSyntaxError
from meshnet.core.model.value import replace, value
from meshnet.core.rules.iptables.listing import to_save_format
from meshnet.core.rules.iptables.parse import IptablesParser
from meshnet.core.rules.ruleset import Chain, RuleSet, Table
from meshnet.core.rules.unread import Unread, UnreadTarget
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.state import CommandFailed, Run
from meshnet.simulate.readers.tools.iptables_arguments import RestoreOptions
from meshnet.simulate.readers.tools.xtables import Builder, Xtables

HINT = "use the complete output of iptables-save, ip6tables-save or nft list ruleset"
FAMILY_SIGNS: dict[Family, re.Pattern[str]] = {
    4: re.compile(r" (?:-[sd]|--to-\w+|--on-ip| ) \d+\.\d+\.\d"),
    6: re.compile(r" (?:-[sd]|--to-\w+|--on-ip| ) \[?[0-9a-f]*:[0-9a-f]*:|--icmpv6-type|icmp6-"),
}

Key = tuple[Family, bool]  # and whether the tables are those of iptables-legacy


@value
class SectionHeader:
    """What the command or header above a section says about it."""

    family: Family | None = None
    variant: str = ""
    table: str = ""
    noflush: bool = False


@value
class Section:
    kind: str  # "save", "-S" or "-L"
    source: SectionHeader
    lines: list[Line]


class Dumps:
    """Loads the iptables dumps and listings of a text.

    Sections wait until a command needs their rules, because later ones can show their family and variant.
    """

    def __init__(self, run: Run, name: str, family: Family | None) -> None:
        self.sections: list[Section] = []
        self.variants: set[str] = set()
        self.legacy_warnings: set[Family] = set()
        self.unread: list[Unread] = []
        self.notes: list[str] = []
        self._run = run
        self._name = name
        self._family = family
        self._loaded_count = 0
        self._loaded: dict[Key, RuleSet] = {}  # until a command changes them
        self._xtables: dict[Key, Xtables] = {}

    @property
    def shows_only_legacy(self) -> bool:
        """Whether the dumps show that plain iptables is iptables-legacy."""
        has_legacy_dump = "legacy" in self.variants and "legacy command" not in self.variants
        return has_legacy_dump and not self.variants & {"nft", "command"} and not self.legacy_warnings

    def xtables(self, family: Family, *, is_legacy: bool) -> Xtables:
        key = family, is_legacy
        if key not in self._xtables:
            self._xtables[key] = Xtables(family, self._run, is_legacy=is_legacy)
            for table in self._loaded.pop(key, RuleSet(family)).tables:
                self._xtables[key].tables[table.name] = Builder(table)
        return self._xtables[key]

    def rule_sets(self) -> dict[Key, RuleSet]:
        self.load()
        return self._loaded | {key: xtables.build() for key, xtables in self._xtables.items() if xtables.tables}

    def load(self) -> None:
        sections = self.sections[self._loaded_count :]
        self._loaded_count = len(self.sections)
        self.variants |= {section.source.variant for section in sections}
        legacy_variants = {"legacy"}
        if "nft" in self.variants:
            legacy_variants.add("unmarked")  # versions that mark nf_tables in the header don't mark legacy
        elif self.shows_only_legacy:
            legacy_variants.add("")
        parsers: dict[Key, IptablesParser] = {}
        tables = [table for section in sections for table in _split_tables(section, self._name)]
        for (section, _), family in zip(tables, _families(tables, self._family, self._name), strict=True):
            key = family, section.source.variant in legacy_variants
            if section.source.noflush and (key in parsers or key in self._loaded or key in self._xtables):
                if key in parsers:
                    self._take(key, parsers.pop(key))
                self._restore(key, section)
            else:
                parser = parsers.setdefault(key, IptablesParser(family, self._name))
                parser.feed(section.lines, flush=True, is_listing=section.kind != "save")
        for key, parser in parsers.items():
            self._take(key, parser)

    def _restore(self, key: Key, section: Section) -> None:
        line = self._run.line
        try:
            self.xtables(key[0], is_legacy=key[1]).restore(section.lines, RestoreOptions(noflush=True))
        except (CommandFailed, RuleSyntaxError) as error:
            raise RulesError(f"{self._name}:{self._run.line}: {error}", HINT) from None
        self._run.line = line

    def _take(self, key: Key, parser: IptablesParser) -> None:
        rule_set = parser.finish()
        self.notes += parser.notes
        if key not in self._loaded and key not in self._xtables:
            self._loaded[key] = rule_set
            self.unread += parser.unread
            return
        tables = self.xtables(key[0], is_legacy=key[1]).tables
        for table in rule_set.tables:
            if table.name in tables and any(tables[table.name].rules.values()):
                self.notes.append(f"{self._name} shows the {table.name} table more than once; the last copy counts")
            tables[table.name] = Builder(_completed(table, tables[table.name]) if table.name in tables else table)
        targets = {rule.target for table in tables.values() for rules in table.rules.values() for rule in rules}
        self.unread += (entry for entry in parser.unread if UnreadTarget(entry) in targets)


def _completed(table: Table, earlier: Builder) -> Table:
    """Take the chains that a listing doesn't show from the earlier state of its table."""

    def is_missing(chain: Chain) -> bool:
        return len(chain.rules) == 1 and isinstance(chain.rules[0].target, UnreadTarget) and not chain.rules[0].line

    if not any(map(is_missing, table.chains)):
        return table
    chains = {chain.name: chain for chain in earlier.build().chains}
    chains |= {chain.name: chain for chain in table.chains if not (is_missing(chain) and chain.name in chains)}
    return Table(table.name, tuple(chains.values()))


def _split_tables(section: Section, name: str) -> Iterator[tuple[Section, Family | None]]:
    """Yield each table in the format of iptables-save, with the family of its addresses."""
    if section.kind not in ("-S", "-L"):
        yield section, _family_of_addresses(line for _, line in section.lines) if section.kind == "save" else None
        return
    originals = dict(section.lines)  # the conversion drops addresses such as ::/0
    lines = []
    for number, line in to_save_format(section.lines, name, section.source.table):
        lines.append((number, line))
        if line == "COMMIT":
            yield replace(section, lines=lines), _family_of_addresses(originals[number] for number, _ in lines)
            lines = []


def _families(tables: list[tuple[Section, Family | None]], default: Family | None, name: str) -> list[Family]:
    """Return each table's family. A table without addresses takes the family of the dump that it is part of."""
    labels = {section.source.family for section, _ in tables}
    dumps: list[tuple[SectionHeader, dict[str, Family | None]]] = []
    for section, sign in tables:
        number, header = section.lines[0]
        if dumps and header in dumps[-1][1] and section.kind != "save" and not (sign or section.source.family):
            raise RulesError(
                f"{name}:{number}: cannot tell whether the second {header[1:]} table is IPv4 or IPv6", HINT
            )
        if not dumps or section.source != dumps[-1][0] or header in dumps[-1][1]:
            dumps.append((section.source, {}))
        dumps[-1][1][header] = sign
    families: list[Family] = []
    for source, signs in dumps:
        dump_family = next(filter(None, signs.values()), None) or source.family or default or 4
        families += [sign or dump_family for sign in signs.values()]
    if default and default not in families and 6 not in labels:
        return [default] * len(families)
    return families


def _family_of_addresses(lines: Iterable[str]) -> Family | None:
    for line in lines:
        if not line.startswith((":", "#")):
            for family, sign in FAMILY_SIGNS.items():
                if sign.search(line.partition('"')[0].partition("/*")[0]):
                    return family
    return None


Source = SectionHeader  # deprecated
