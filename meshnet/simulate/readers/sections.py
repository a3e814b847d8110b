"""Sort the lines of a paste into iptables sections, nft text, ipsets and commands.

Prose between them is skipped. A line that may be part of a rule is never skipped: it is parsed or reported.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError, RuleSyntaxError
from meshnet.core.model.value import replace
from meshnet.core.rules.iptables.listing import CHAIN_HEADER, GAP
from meshnet.core.rules.iptables.parse import hidden_tables
from meshnet.simulate.readers.commands import PROMPT, RULE_OPTION, Commands
from meshnet.simulate.readers.dumps import HINT, Section, SectionHeader
from meshnet.simulate.readers.dumps import Source as Source
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.nft_json import to_commands
from meshnet.simulate.readers.prose import CHANGE
from meshnet.simulate.readers.shell.programs import find_tool
from meshnet.simulate.readers.shell.state import Run
from meshnet.simulate.readers.tools.firewall import Firewall
from meshnet.simulate.readers.tools.ipsets import LISTED_MEMBER, LISTING_FIELDS

SCRIPT_HINT = (
    "use a dump instead. If you trust FILE, this runs it in an empty network namespace and saves its rules:\n"
    "sudo unshare --net sh -c '{load} >&2; iptables-save; ip6tables-save; nft list ruleset; ipset save' > rules.txt"
)
MAX_COMMAND_CONTEXT = 500  # characters of a line that are searched for a command and its filters
TABLE_HEADER = re.compile(r"\*(?:\w+| +(?:raw|mangle|nat|filter|security))$")
NFT_START = re.compile(
    r"table\s++(?:(?:ip6?|inet|arp|bridge|netdev)\b|[^\s{]++\s*+(?:\{|$))|(?:re|un)?define\s+\w+\s*(?:=|$)|include\s+\""
    r"|(?:add|create|insert|replace|rename|delete|destroy|flush)\s+(?:table|chain|rule|set|map|element|ruleset)\b"
)
SHORT_NFT_COMMAND = re.compile(
    r"(?:rule|element|chain|set|map|add|reset) (?:ip6?|inet|arp|bridge|netdev) \S++ \S|(?:ip6?|inet) \S++ \S++ .*"
    r"\b(?:accept|drop|reject|jump|goto|return|[sd]nat|redirect|masquerade|tproxy|set)\b"
)
NFT_PROMPT = re.compile(r"# ?(?:\S*/)?(?:nft|sudo|ip|nsenter|kubectl|oc|docker|podman|ssh|chroot) ")
ROOT_PROMPT = re.compile(r"^# (?=(?:sudo )?(?:ip6?tables|nft|ipset)\b)")
ROOT_LISTING = re.compile(r"# (?:ip6?tables[\w-]*-save|ip6?tables(?: -t \w+)? -S|nft list ruleset)$")
JSON_START = re.compile(r'\{\s*"nftables"')
IPSET_LINE = re.compile(r"create \S+ \w+:|add \S+ \S")
RULE_FRAGMENT = re.compile(
    r"--?[A-Za-z]|:[\w-]\S* \S|\[\d+:\d+\]|COMMIT$|(?:chain|set|map) \w\S* \{|type \w+ hook "
    r"|(?:rule|chain|element) (?:ip6?|inet) "
)
LISTING_ROW = re.compile(r"\s(?:--|[-!]f|anywhere|\S*/0)(?:\s|$)|\ssource\s+destination$")
ELLIPSIS = re.compile(r"[\[(<]? ?(?:\.{3,}+|…|snip|truncated)(?:[\w ]{0,40}(?:\.{3,}+|…)?)? ?[\])>]?|--More--.*")
FILTER = re.compile(r"\| *(?:e?grep(?! -v ['\"]?\^?#)|head|tail|sort|awk|sed)\b")
PARTIAL_NFT_LISTING = re.compile(r"\blist (?:chain|set|map|counter|flowtable)s?\b")
TABLE_OPTION = re.compile(r"(?<!\S)(?:-t ?|--table[ =])([a-z]++)")
TERSE_OPTION = re.compile(r"-[a-z]{0,8}t[a-z]{0,8}|--terse")
QUOTED_OR_COMMENT = re.compile(r'"[^"]*"|#.*')


class Sections:
    def __init__(self, lines: list[Line], originals: dict[int, str], name: str, family: Family | None) -> None:
        self.run = Run(len(lines))
        self.firewall = Firewall(self.run, name, family)
        self.hidden: list[tuple[SectionHeader, str]] = []
        self.gap_line = 0  # of an ellipsis outside any table
        self.skipped: list[Line] = []
        self.commented_rule_line = 0
        self.has_nft = False
        self.is_file = False  # after #!, a line that starts with # is a comment and not root's prompt
        self._name = name
        self._lines = lines[::-1]
        self.commands = Commands(self._lines, originals, self.firewall, self.run)
        self._source = SectionHeader()
        self._listing: Section | None = None
        self._is_nft_output = self._is_filtered = self._is_terse = self._is_partial = False
        self._number = self._last_remark = 0  # the latter is the line of a comment in prose
        self._is_terminal = False  # whether a prompt came last, and not the content of a file
        self._root_change_line = 0  # a change after "# " in a terminal, unless a later dump shows the result
        with self.located_errors():
            while self._lines:
                self._read()
            self.commands.finish()
            if self._root_change_line and self.has_rules:
                self.run.line = self._root_change_line
                raise RuleSyntaxError("cannot tell whether # is a comment or root's prompt; use $ or remove the line")

    @property
    def has_rules(self) -> bool:
        return bool(self.firewall.dumps.sections or self.has_nft or self.firewall.change_count)

    def notes(self) -> Iterator[str]:
        return (f"{self._name}:{number}: {text}" for text, number in self.run.notes.items())

    @contextmanager
    def located_errors(self) -> Iterator[None]:
        try:
            yield
        except (RuleSyntaxError, RecursionError) as error:  # the limits on calls and on nested words multiply
            hint = HINT
            if self.commands.is_involved or (self.has_nft and not self._lines):
                hint = SCRIPT_HINT.format(load="bash FILE" if self.commands.is_involved else "nft -f FILE")
            message = str(error).replace("\0", "").replace("\1", "")
            if isinstance(error, RecursionError):
                message = "the commands are nested too deeply"
            raise RulesError(f"{self._name}:{self.run.line}: {message}", hint) from None

    def _next(self) -> str:
        self._number, line = self._lines.pop()
        self.run.line = self._number
        if not line.endswith("\\") or line.startswith("#"):
            return line
        parts = [line]
        while parts[-1].endswith("\\") and self._lines:
            parts.append(self._lines.pop()[1])
        return " ".join(part.removesuffix("\\").strip() for part in parts)

    def _peek(self) -> str:
        return self._lines[-1][1] if self._lines else ""

    def _read(self) -> None:
        line = self._peek()
        self.commands.check_end_of_script()
        if self.commands.is_script_line():
            self._shell_line()
        elif read := self._reader_for(line):
            read(self._next())
        else:
            self._shell_line()

    def _reader_for(self, line: str) -> Callable[[str], object] | None:
        """Return the method that reads a line, or None for a command or prose."""
        if not line or line.startswith(("```", "~~~")):
            return len
        if line.startswith("#"):
            return self._comment
        if TABLE_HEADER.match(line):
            return self._saved_table
        if CHAIN_HEADER.match(line):
            return partial(self._add_to_listing, "-L")
        if line.startswith(("-P ", "-N ")) or (line.startswith("-A ") and (self._listing or self._source.table)):
            return partial(self._add_to_listing, "-S")
        following = self._lines[-2][1] if len(self._lines) > 1 else ""
        if JSON_START.match(line[:100] + following[:20]):
            return self._json
        if NFT_START.match(line) or self._is_nft_command(line):
            return self._nft_statement
        if IPSET_LINE.match(line):
            return self._saved_ipset
        if line.startswith("Name: ") and following.startswith("Type: "):
            return self._listed_ipset
        if ELLIPSIS.fullmatch(line):
            return self._gap
        return (
            partial(self._add_to_listing, self._listing.kind)
            if self._listing and self._continues_listing(self._listing, line)
            else None
        )

    def _is_nft_command(self, line: str) -> bool:
        """Recognise the nft commands that leave out "add" or "rule". In a file for nft, every line is one."""
        return self.commands.is_nft_file or (self.has_nft and bool(SHORT_NFT_COMMAND.match(line)))

    def _saved_ipset(self, line: str) -> None:
        self._require_unfiltered()
        self.firewall.ipsets.apply(line.split())

    def _gap(self, _: str) -> None:
        self.firewall.ipsets.forget_members()
        if self._listing:
            self._listing.lines.append((self._number, GAP))
        else:
            self.gap_line = self._number

    def _listed_ipset(self, line: str) -> None:
        self._listing = None
        fields = {}
        while self._peek().startswith(LISTING_FIELDS):
            key, _, text = self._next().partition(":")
            fields[key] = text.strip()
        members = []
        while LISTED_MEMBER.match(self._peek()):
            members.append(self._next())
        self.firewall.ipsets.add_listing(line.removeprefix("Name: "), fields, members)

    def _comment(self, line: str) -> None:
        if line.startswith("#!"):
            self.is_file = True
            self.commands.start_file(line, self._number)
        elif tables := hidden_tables(line):
            self.hidden.append((self._source, tables[0]))
        elif "tables-legacy tables present" in line:
            self.firewall.dumps.legacy_warnings.add(6 if "ip6tables" in line else 4)
        elif line.startswith("# Generated by"):
            source = _describe_source(*find_tool(line.split()))
            variant = source.variant or ("legacy" if self._source.variant == "legacy" else "unmarked")
            self._source = replace(source, variant="nft" if "nf_tables" in line else variant)
        elif not line.startswith("# Warning"):  # a root prompt looks like a comment
            self._note_root_prompt(line)
            if RULE_OPTION.search(line) or NFT_START.match(line.lstrip("# ")):
                self.commented_rule_line = self.commented_rule_line or self._number
            tool, arguments = find_tool(line.split())
            if not (tool == "nft" and self._is_remark(line)):
                self._note_source(tool, arguments, line)
            if line.endswith((":", ".")) or self._last_remark == self._number - 1 > 0:
                self._last_remark = self._number

    def _note_root_prompt(self, line: str) -> None:
        if self.commands.is_nft_file or self.commands.shell.state.shell:
            return
        self._is_terminal |= bool(ROOT_LISTING.match(line))
        if self._is_terminal and ROOT_PROMPT.match(line) and CHANGE.search(line):
            self._root_change_line = self._root_change_line or self._number

    def _is_remark(self, line: str) -> bool:
        """Tell a comment that mentions an nft command from the command after root's prompt."""
        is_in_file = self.commands.is_nft_file or bool(self.commands.shell.state.shell)
        return is_in_file or self._last_remark == self._number - 1 > 0 or not NFT_PROMPT.match(line)

    def _note_source(self, tool: str, arguments: list[str], line: str) -> None:
        is_listing = any(re.fullmatch(r"-[nvx]*[LS][nvx]*|--list(-rules)?|list", word) for word in arguments)
        self._is_nft_output = tool == "nft" and is_listing
        if is_listing or tool.endswith(("-save", "-restore")):
            self._is_terse = tool == "nft" and any(map(TERSE_OPTION.fullmatch, arguments))
            self._is_partial = tool == "nft" and bool(PARTIAL_NFT_LISTING.search(" ".join(arguments)))
            self._is_filtered = bool(FILTER.search(line))
            self._listing = None
            source = _describe_source(tool, arguments)
            if is_listing and source.family and not source.table:
                source = replace(source, table="filter")
            # The output of several commands on one line can't be attributed to one of them.
            self._source = source if len(re.findall(r"ip6?tables[\w-]*+(?![./])", line)) < 2 else SectionHeader()

    def _require_unfiltered(self) -> None:
        if self._is_filtered:
            raise RuleSyntaxError("rules may be missing, because the command's output went through a filter")

    def _add_nft(self, line: str) -> None:
        if self._is_partial:
            raise RuleSyntaxError("rules may be missing, because the command lists only part of a table")
        if self._is_terse and "@" in line:
            raise RuleSyntaxError("the members of this set are missing, because nft -t leaves them out")
        if line.startswith("flush ruleset"):
            self.firewall.flush_iptables(set(line.rstrip("; ").split()[2:]) or {"ip", "ip6"})
        self.firewall.nft_lines.append((self._number, line))
        self.has_nft = True

    def _saved_table(self, line: str) -> None:
        self._require_unfiltered()
        self._listing = None
        self._root_change_line = 0
        lines = [(self._number, line)]
        while self._lines and line != "COMMIT":
            line = self._next()
            if line.startswith("#") and ("incompatible" in line or "tables present" in line):
                self._comment(line)
            elif line:
                lines.append((self._number, GAP if ELLIPSIS.fullmatch(line) else line))
        self.firewall.dumps.sections.append(Section("save", self._source, lines))

    def _add_to_listing(self, kind: str, line: str) -> None:
        self._require_unfiltered()
        if self._listing is None or self._listing.kind != kind:
            self._listing = Section(kind, self._source, [])
            self._root_change_line = 0
            self.firewall.dumps.sections.append(self._listing)
        self._listing.lines.append((self._number, line))

    def _continues_listing(self, listing: Section, line: str) -> bool:
        if PROMPT.match(line) or find_tool(line.partition("/*")[0].split())[0]:
            return False
        is_adjacent = listing.lines[-1][0] == self._lines[-1][0] - 1  # perhaps the end of a wrapped rule
        return is_adjacent or (listing.kind == "-L" and bool(LISTING_ROW.search(line)))

    def _json(self, line: str) -> None:
        parts = [line]
        depth = 0
        while True:
            syntax = re.sub(r'"(?:[^"\\]|\\.)*+"?', "", parts[-1])
            depth += syntax.count("{") - syntax.count("}")
            if depth <= 0 or not self._lines:
                break
            parts.append(self._lines.pop()[1])
        try:
            document, _ = json.JSONDecoder().raw_decode("".join(parts))
        except (ValueError, RecursionError):
            raise RuleSyntaxError("invalid JSON; is the output of nft -j truncated?") from None
        for command in to_commands(document):
            self._add_nft(command)

    def _nft_statement(self, line: str) -> None:
        self._require_unfiltered()
        self._listing = None
        if not line.startswith("table "):  # so it is a script, and not the output of a command above
            self._is_nft_output = self._is_terse = self._is_partial = False
        if self._is_nft_output and line.startswith("table "):  # a listing replaces what earlier commands built
            if "{" not in line:
                return
            self._root_change_line = 0
            if self.has_nft or self.firewall.change_count:
                self.firewall.nft_lines.append((self._number, f"delete {line.partition('{')[0]}"))
        depth = 0
        while True:
            if line and line[0] != "#":
                if depth != 2 and ELLIPSIS.fullmatch(line):
                    raise RuleSyntaxError("part of the table was left out")
                self._add_nft(line)
                syntax = QUOTED_OR_COMMENT.sub("", line) if '"' in line or "#" in line else line
                depth += syntax.count("{") - syntax.count("}")
            if depth <= 0 or not self._lines:
                return
            line = self._next()

    def _shell_line(self) -> None:
        self._number, line = self._lines[-1]
        changes = self.firewall.change_count
        self.run.line = self._number
        is_prompted = not self.commands.shell.state.shell and PROMPT.match(line)
        if is_prompted:
            self._is_terminal = not is_prompted["trace"] and "cat" not in line.split()
            self._source = SectionHeader()
            self._listing = None
            self._is_filtered = False
            self._is_terse = self._is_partial = False
        elif RULE_FRAGMENT.match(line) and not self.commands.is_script_line() and not line.startswith("-t "):
            header = "table inet NAME {" if line[0].islower() else "*nat"
            raise RuleSyntaxError(f"expected a table header such as {header} before this line: {line[:80]}")
        else:
            self.skipped.append((self._number, line))
        self.firewall.listings = []
        self.commands.read("ip6tables" if self._source.family == 6 else "iptables")
        if self.firewall.change_count != changes:
            self._listing = None
            self._is_terse = False
            self._is_partial = False
        line = line[:MAX_COMMAND_CONTEXT]
        listings = self.firewall.listings or (
            [] if self.firewall.change_count != changes else [find_tool(line.split())]
        )
        tool, arguments = listings[-1] if listings else ("", [])
        if tool == "ipset":
            self._is_filtered = bool(FILTER.search(line))
        elif tool:
            self._note_source(tool, arguments, line)
            if len({_describe_source(*listing) for listing in listings}) > 1:
                families = {_describe_source(*listing).family for listing in listings}
                self._source = SectionHeader() if len(families) > 1 else replace(self._source, table="")


def _describe_source(tool: str, arguments: list[str]) -> SectionHeader:
    if "tables" not in tool:
        return SectionHeader()
    variant = next((variant for variant in ("legacy", "nft") if variant in tool), "")
    noflush = tool.endswith("-restore") and ("--noflush" in arguments or "-n" in arguments)
    table = TABLE_OPTION.search(" ".join(arguments))
    return SectionHeader(6 if "6" in tool else 4, variant, table[1] if table else "", noflush)
