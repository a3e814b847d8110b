"""Turn pasted text into rule sets, and say what the text leaves out.

Log prefixes are removed: those of kubectl, CRI runtimes, Docker, syslog, Istio and Linkerd, and any other that the
lines of a dump share. The rules can also be inside a Kubernetes manifest or Ansible's output. A dump inside a bare
``cat <<EOF`` is read if the text has no other rules and no ``#!`` line. A change such as ``# iptables -F`` may be a
comment or a command at root's prompt. It is read only if all commands have that prompt, or a dump follows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError, RuleSyntaxError
from meshnet.core.model.observed.network import IpSet
from meshnet.core.model.value import replace, value
from meshnet.core.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.core.rules.iptables.listing import CHAIN_HEADER
from meshnet.core.rules.iptables.parse import UNKNOWN_LINE_MESSAGE, save_remedy
from meshnet.core.rules.ruleset import RuleSet, Table, merge_by_family
from meshnet.core.rules.unread import Unread, unread_table
from meshnet.simulate.readers.commands import RULE_OPTION
from meshnet.simulate.readers.dumps import HINT
from meshnet.simulate.readers.lines import clean_lines, original_lines
from meshnet.simulate.readers.sections import NFT_START, ROOT_PROMPT, RULE_FRAGMENT, TABLE_HEADER, Sections
from meshnet.simulate.readers.shell.state import IpCall, require_known

SPEC_KEY = re.compile(r"""(?:\{ *)?["']?(?:apiVersion|kind)["']? *:""")
KUBERNETES_KIND = re.compile(r"^kind: *(?:ConfigMap|Pod|Deployment|DaemonSet|StatefulSet|Job)\b", re.MULTILINE)
TOOL_MENTION = re.compile(
    r'(?<![\w-])(?:ip6?tables|nft[ \']|ipset )|"nftables" *: *\[|^create \S+ \w+:|\sprot\s+opt\s|\shook \w+ priority\s'
)
ROUTING_COMMAND = re.compile(r"\bip (?:-[46] )?(?:rule|route) (?:add|replace) ")
ROUTING_IGNORED = "ip rule and ip route commands are ignored; explain reads routes from --network"
EMPTY_HINT = (
    "iptables-save prints nothing if its variant has no tables; try iptables-legacy-save, iptables-nft-save and "
    "nft list ruleset, as root"
)
MAIN_TABLES = ("raw", "mangle", "nat", "filter")


@value
class PastedRules:
    rules: tuple[RuleSet, ...]
    sets: tuple[IpSet, ...]
    unread: tuple[Unread, ...]
    notes: tuple[str, ...]
    ip_calls: tuple[IpCall, ...] = ()


def is_saved_rules(text: str) -> bool:
    """Return whether a text is meant as rules rather than as a spec, even if the rules are damaged."""
    mentions_tool = text.startswith("#!")
    for _, line in clean_lines(text):
        if SPEC_KEY.match(line):
            is_manifest = KUBERNETES_KIND.search(text) is not None  # it may hold rules or a script
            return is_manifest and any(_is_rule(line) for _, line in clean_lines(text))
        if any(start.match(line) for start in (TABLE_HEADER, CHAIN_HEADER, NFT_START, RULE_FRAGMENT)):
            return True
        mentions_tool = mentions_tool or bool(TOOL_MENTION.search(line) or RULE_OPTION.search(line))
    return mentions_tool


def _is_rule(line: str) -> bool:
    return bool(TABLE_HEADER.match(line) or NFT_START.match(line) or RULE_OPTION.search(line))


def read_pasted(text: str, name: str, family: Family | None = None) -> PastedRules:
    """Parse rules in any supported form. ``family`` applies to iptables rules that don't show their own."""
    sections = _read_sections(text, name, family)
    firewall = sections.firewall
    with sections.located_errors():
        iptables = firewall.dumps.rule_sets()
        nft: tuple[RuleSet, ...] = ()
        if nft_tables := firewall.nft_tables():
            from meshnet.core.rules.nftables.nft_ruleset import to_rule_sets

            nft = to_rule_sets(nft_tables, name)
    rule_sets = merge_by_family(_combine(iptables, nft, sections)) or (RuleSet(family or 4),)
    unread = firewall.dumps.unread
    notes = [*firewall.dumps.notes, *sections.notes()]
    legacy_families = {parsed_family for parsed_family, is_legacy in iptables if is_legacy}
    by_family = {rule_set.family: rule_set for rule_set in rule_sets}
    for hidden_family, names, entry in list(_missing_tables(sections, by_family, legacy_families, family or 4)):
        unread.append(entry)
        tables = {table.name: table for table in by_family.get(hidden_family, RuleSet(hidden_family)).tables}
        tables |= {table: unread_table(table, entry) for table in names}
        by_family[hidden_family] = RuleSet(hidden_family, tuple(tables.values()))
    if firewall.change_count and (number := _first_unknown_rule(rule_sets)):
        notes.append(f"{name}:{number}: meshnet doesn't understand all of this rule, and assumes that it loads")
    is_listing = any(section.kind in ("-S", "-L") for section in firewall.dumps.sections)
    if is_listing and not any(rule_set.table("nat") for rule_set in rule_sets):
        notes.append(f"{name} has no nat table, so redirects are missing; use the output of iptables -t nat -S")
    if number := next((number for number, line in sections.skipped if ROUTING_COMMAND.search(line)), 0):
        notes.append(f"{name}:{number}: {ROUTING_IGNORED}")
    return PastedRules(
        tuple(by_family.values()),
        firewall.ipsets.build(),
        tuple(dict.fromkeys(unread)),
        tuple(notes),
        tuple(sections.run.ip_calls),
    )


def _read_sections(text: str, name: str, family: Family | None) -> Sections:
    """Raises RulesError if the text has no rules, which must not look like a host without any."""
    if not text.strip(" \t\r\n\ufeff"):
        raise RulesError(f"{name} is empty", EMPTY_HINT)
    lines = list(clean_lines(text))
    originals = original_lines(text)
    sections = Sections(lines, originals, name, family)
    if not sections.has_rules and not sections.is_file:
        prompted = [(number, ROOT_PROMPT.sub("$ ", line)) for number, line in lines]
        sections = Sections(prompted, originals, name, family) if prompted != lines else sections
    if sections.commands.quoted_dumps:
        sections = _read_quoted_dumps(sections, name, family)
    may_load_files = sections.commands.shell.has_called_loader or not sections.commands.shell.state.shell
    if not sections.has_rules and may_load_files and (written := sections.commands.written_rules()):
        lines = [(number, line.strip()) for number, line in written]
        sections = Sections(lines, dict(written), name, family)
        sections.run.notes["the text only writes these rules to a file; they are read as if it were loaded"] = lines[0][
            0
        ]
    if sections.has_rules or sections.hidden:
        return sections
    with sections.located_errors():
        sections.commands.explain_missing_rules()
    if sections.skipped:
        number, line = sections.skipped[0]
        raise RulesError(f"{name}:{number}: {UNKNOWN_LINE_MESSAGE}: {line[:80]}", HINT)
    if sections.commented_rule_line:
        hint = "remove the # or the log prefix from the start of the lines"
        raise RulesError(f"{name}:{sections.commented_rule_line}: all rules are commented out", hint)
    if sections.firewall.dumps.legacy_warnings or sections.gap_line:
        return sections
    raise RulesError(f"{name} has no rules", EMPTY_HINT)


def _read_quoted_dumps(outer: Sections, name: str, family: Family | None) -> Sections:
    """A bare ``cat <<EOF`` loads nothing, so its dump counts only if the text has no other rules."""
    lines = outer.commands.quoted_dumps
    with outer.located_errors():
        outer.run.line = lines[0][0]
        if outer.has_rules or outer.hidden or outer.gap_line or outer.commands.written_rules():
            raise RuleSyntaxError("cannot tell whether the rules that cat prints are loaded; remove them or the cat")
        for number, text in lines:
            outer.run.line = number
            require_known(text)
    sections = Sections([(number, line.strip()) for number, line in lines], dict(lines), name, family)
    sections.firewall.dumps.legacy_warnings |= outer.firewall.dumps.legacy_warnings
    sections.run.notes["the text only prints these rules; they are read as if they were loaded"] = lines[0][0]
    return sections


def _first_unknown_rule(rule_sets: tuple[RuleSet, ...]) -> int:
    """Return its line, or 0. If the tool rejects the rule, it may skip others too."""
    rules = (rule for rule_set in rule_sets for rule in rule_set.rules())
    parts = ((rule.line, part) for rule in rules for part in (*rule.matches, rule.target))
    return min((line for line, part in parts if isinstance(part, UnknownMatch | UnknownTarget)), default=0)


def _nft_name(family: Family, table: str) -> str:
    return f"{'ip6' if family == 6 else 'ip'} {table}"


def _combine(
    iptables: dict[tuple[Family, bool], RuleSet], nft: tuple[RuleSet, ...], sections: Sections
) -> Iterator[RuleSet]:
    """Yield every table once. nft also lists the tables of iptables-nft, with less detail."""
    nft_tables = {table.name: table for rule_set in nft for table in rule_set.tables}
    hidden = {_nft_name(source.family or 4, table) for source, table in sections.hidden}
    copies = set()
    for (family, is_legacy), rule_set in iptables.items():
        tables = []
        for table in rule_set.tables:
            copy = None if is_legacy else nft_tables.get(_nft_name(family, table.name))
            if copy and copy.name in hidden:
                continue
            if copy and _outline(copy) <= _outline(table):
                copies.add(copy.name)
            is_in_both = is_legacy and iptables.get((family, False), RuleSet(family)).table(table.name)
            tables.append(_as_legacy(table) if is_in_both else table)
        yield RuleSet(family, tuple(tables))
    for rule_set in nft:
        yield replace(rule_set, tables=tuple(table for table in rule_set.tables if table.name not in copies))


def _outline(table: Table) -> set[tuple[str, str, int]]:
    return {(chain.name, chain.policy, len(chain.rules)) for chain in table.chains}


def _as_legacy(table: Table) -> Table:
    chains = (replace(chain, base=table.base_chain_info(chain)) for chain in table.chains)
    return Table(f"legacy {table.name}", tuple(chains))


def _missing_tables(
    sections: Sections, rule_sets: dict[Family, RuleSet], legacy_families: set[Family], default: Family
) -> Iterator[tuple[Family, list[str], Unread]]:
    """Yield the tables that the text itself shows to be missing."""
    for source, table in sections.hidden:
        family = source.family or default
        if not rule_sets.get(family, RuleSet(family)).table(_nft_name(family, table)):
            what = f"the rules of the {table} table are unknown, because iptables-save could not print them"
            yield family, [table], Unread(what, "add the output of nft list ruleset")
    for family in sorted(sections.firewall.dumps.legacy_warnings - legacy_families):
        tool = "ip6tables-legacy" if family == 6 else "iptables-legacy"
        # The warning also appears for empty legacy tables, so rules that are shown still get an answer.
        names = [] if any(rule_sets.get(family, RuleSet(family)).rules()) else list(MAIN_TABLES)
        yield family, names, Unread(f"the {tool} tables are not shown", f"add the output of {tool}-save")
    if sections.gap_line:
        has_commands = sections.firewall.has_iptables_commands
        for family, rule_set in rule_sets.items():
            names = [table for table in MAIN_TABLES if has_commands or not rule_set.table(table)]
            remedy = "use the complete output of nft list ruleset" if sections.has_nft else save_remedy(family)
            yield family, names, Unread(f"text was left out at line {sections.gap_line}", remedy)
