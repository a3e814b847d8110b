"""The rules of one host, as the dumps and the commands of a text build them up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RuleSyntaxError
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.rules.nftables.parse import ListedTable
from meshnet.simulate.readers.dumps import Dumps
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.expansion import MAY_SPLIT
from meshnet.simulate.readers.shell.interpreter import LOADS_RULES
from meshnet.simulate.readers.shell.output import Call
from meshnet.simulate.readers.shell.state import (
    UNKNOWN_VALUE,
    CommandFailed,
    Run,
    Status,
    is_known,
    require_known,
    split_lines,
    unknown,
)
from meshnet.simulate.readers.tools.ipsets import IpSets
from meshnet.simulate.readers.tools.iptables_arguments import QUERIES, split_arguments, split_restore_options
from meshnet.simulate.readers.tools.nft_objects import shared_table_error
from meshnet.simulate.readers.tools.nft_script import NftScript, is_listing, parse_listing
from meshnet.simulate.readers.tools.xtables import Xtables

CLEAN_UP = ("-N", "-D", "-F", "-X", "delete", "flush")
"""Scripts expect these to fail when there is nothing to do, so their failure gets no note."""
NFT_FLAGS = frozenset((
    "--", "--handle", "--echo", "--numeric", "--stateless", "--terse", "--json", "--optimize", "--check", "--file",
))  # fmt: skip
NFT_QUERIES = ("list", "get", "describe", "monitor", "-v", "-V", "--version", "-h", "--help")
FAMILY_NAMES: dict[Family, str] = {4: "ip", 6: "ip6"}


class Firewall:
    def __init__(self, run: Run, name: str, family: Family | None) -> None:
        self.dumps = Dumps(run, name, family)
        self.nft_lines: list[Line] = []  # pasted nft text that no command has needed yet
        self.ipsets = IpSets()
        self.change_count = 0  # of commands that try to change rules
        self.listings: list[tuple[str, list[str]]] = []  # calls whose output or input may follow in the text
        self.failure: Line | None = None  # the first that a script doesn't expect
        self.has_succeeded = False
        self.may_fail = True  # whether scripts expect the latest change to fail at times
        self.has_iptables_commands = False
        self._run = run
        self._name = name
        self._nft: NftScript | None = None
        self._location: tuple[str, ...] | None = None
        self._alternatives: dict[str, bool] = {}  # whether update-alternatives has chosen legacy, by program
        self._plain_tables: set[Family] = set()  # families changed by a program that doesn't name its variant

    def call(self, tool: str, call: Call) -> int:
        if tool == "update-alternatives":
            return self._choose_variant(call)
        call.streams.write(call.text(unknown(f"the output of {tool}")) if _prints(tool, call.arguments) else [])
        line = self._run.line
        self.may_fail = True
        try:
            if tool == "ipset":
                return self._ipset(call)
            if tool == "nft":
                return self._nft_call(call)
            if tool.endswith("-save"):
                self.listings.append((tool, call.arguments))
                return Status.OK
            return self._restore(tool, call) if tool.endswith("-restore") else self._iptables(tool, call)
        except CommandFailed as error:
            call.streams.outputs.get("2", []).extend(call.text(unknown(f"the error of {tool}")))
            if not self.may_fail:
                self._run.note(f"this command fails and changes nothing: {error}")
                self.failure = self.failure or (self._run.line, str(error))
            self._run.line = line
            return Status.FAILED

    @contextmanager
    def _change(self, call: Call, *, may_fail: bool = False) -> Iterator[None]:
        self.change_count += 1
        self.may_fail = may_fail
        call.state.require_certain()
        if self._location not in (None, call.state.location):
            raise RuleSyntaxError("the commands run on different hosts or in different namespaces or scripts")
        self._location = call.state.location
        yield
        self.has_succeeded = True

    def _is_here(self, call: Call) -> bool:
        return self._location in (None, call.state.location)

    def _choose_variant(self, call: Call) -> int:
        match call.arguments:
            case ["--set", "iptables" | "ip6tables" as program, path] if is_known(path):
                call.state.require_certain()
                self._alternatives[program] = "legacy" in path
            case arguments if any(
                "iptables" in word or "ip6tables" in word or not is_known(word) for word in arguments
            ):
                raise RuleSyntaxError("cannot tell which variant of iptables this selects")
        return Status.PROBABLY_OK

    def _xtables(self, tool: str, *, changes: bool) -> Xtables:
        family: Family = 6 if "6" in tool else 4
        self.dumps.load()
        names_variant = "legacy" in tool or "nft" in tool
        is_legacy = "legacy" in tool if names_variant else self._alternatives.get(tool.partition("-")[0])
        if is_legacy is None:
            is_legacy = self.dumps.shows_only_legacy
            self._plain_tables |= {family} if changes else set()
        if changes:
            self.has_iptables_commands = True
            if not self.dumps.shows_only_legacy or not is_legacy:
                self.dumps.variants.add("legacy command" if is_legacy else "command")
        if self._plain_tables and "legacy command" in self.dumps.variants:
            self._run.note("iptables is assumed to be iptables-nft, whose tables differ from those of iptables-legacy")
        return self.dumps.xtables(family, is_legacy=is_legacy)

    def _iptables(self, tool: str, call: Call) -> int:
        words = _mask_free_text(call.arguments)
        arguments = split_arguments(words)
        is_readable = is_known(*words) and self._is_here(call)
        if arguments.verb in QUERIES:
            self.listings += [(tool, call.arguments)] if arguments.verb in ("-L", "-S") else []
            if not is_readable or (arguments.verb != "-C" and arguments.rule):
                return Status.UNKNOWN
            if arguments.verb != "-C" and not arguments.operands:
                return Status.OK
            return self._xtables(tool, changes=False).apply(arguments)
        if not arguments.verb and is_known(*words) and not any(word.startswith("-") for word in arguments.rule):
            return Status.FAILED  # prose that starts with the program's name
        with self._change(call, may_fail=arguments.verb in CLEAN_UP):
            require_known(*words)
            xtables = self._xtables(tool, changes=True)
            self._claim(xtables, arguments.table or "filter")
            status = xtables.apply(arguments)
        return self._with_sets(status, words) if arguments.verb in ("-A", "-I", "-R") else status

    def _with_sets(self, status: int, words: list[str]) -> int:
        names = [name for option, name in pairwise(words) if option == "--match-set"]
        missing = [name for name in names if not self.ipsets.use(name)]
        for name in missing:
            self._run.note(f"the set {name[:40]} is assumed to exist already; otherwise this command fails")
        return Status.PROBABLY_OK if missing and status == Status.OK else status

    def _restore(self, tool: str, call: Call) -> int:
        options = split_restore_options(call.arguments)
        is_stdin = options.path in ("", "/dev/stdin")
        chunks = call.streams.read() if is_stdin else self._run.read_file(options.path)
        if chunks is None and not call.state.shell:  # what was typed follows in the text
            self.listings.append((tool, call.arguments))
            return Status.PROBABLY_OK
        lines = _known_lines(chunks, self._run)
        with self._change(call):
            require_known(*call.arguments)
            xtables = self._xtables(tool, changes=True)
            for _, line in lines:
                if line.startswith("*") and options.table in ("", line[1:]):
                    self._claim(xtables, line[1:].strip())
            status = xtables.restore(lines, options)
        return self._with_sets(status, [word for _, line in lines if "--match-set" in line for word in line.split()])

    def _claim(self, xtables: Xtables, table: str) -> None:
        """iptables-nft keeps its rules in ordinary nftables tables, where nft commands can interfere with them."""
        name = f"{FAMILY_NAMES[xtables.family]} {table}"
        if not xtables.is_legacy and self._has_nft_table(name):
            raise shared_table_error(name)

    def _nft_call(self, call: Call) -> int:
        words = call.arguments[::-1]
        flags = set[str]()
        while words and words[-1].startswith("-") and words[-1] not in NFT_QUERIES and not flags & {"-f", "--file"}:
            word = words.pop()
            flags |= {word} if word.startswith("--") else {f"-{letter}" for letter in word[1:]}
        words.reverse()
        verb = " ".join(words).lstrip().partition(" ")[0]
        reads_file = bool(flags & {"-f", "--file"})
        if not reads_file and (verb in NFT_QUERIES or not (verb or flags)) and ";" not in " ".join(words):
            self.listings.append(("nft", call.arguments))
            return self._nft_query(words, call)
        with self._change(call, may_fail=verb in CLEAN_UP):
            if unsupported := {flag for flag in flags if flag not in NFT_FLAGS and flag[1:] not in "acefnostyNS"}:
                raise RuleSyntaxError(f"unsupported option for nft: {min(unsupported)[:40]}")
            self._follow_nft(self._nft_input(words, call, reads_file), is_test=bool(flags & {"-c", "--check"}))
        return Status.OK

    def _nft_input(self, words: list[str], call: Call, reads_file: bool) -> list[Line]:
        require_known(*words)
        if not reads_file:
            return _known_lines([(self._run.line, " ".join(words))], self._run)
        if len(words) != 1:
            raise RuleSyntaxError("expected one file after nft -f")
        is_stdin = words[0] in ("-", "/dev/stdin")
        lines = _known_lines(call.streams.read() if is_stdin else self._run.read_file(words[0]), self._run)
        joined = split_lines((number, text[:-1] if text.endswith("\\") else f"{text}\n") for number, text in lines)
        return [(number, text.rstrip("\n")) for number, text in joined]

    def _nft_query(self, words: list[str], call: Call) -> int:
        words = " ".join(words).split()
        if words[:2] in (["list", "ruleset"], ["list", "tables"]) or words[:1] in (["-v"], ["--version"]):
            return Status.OK
        is_simple = words[1:2] in (["table"], ["chain"], ["set"], ["map"]) and words[0] == "list"
        may_be_of_iptables = "inet" not in words and not BUILT_IN_CHAINS.keys().isdisjoint(words[2:4])
        if not (is_simple and is_known(*words) and self._is_here(call)) or may_be_of_iptables:
            return Status.UNKNOWN
        if self._nft or not self.nft_lines:  # loading a pasted listing would lose its handles
            self._script().run([(self._run.line, " ".join(words))])
            return Status.OK
        return Status.UNKNOWN

    def _script(self) -> NftScript:
        self._nft = self._nft or NftScript(self._run)
        if self.nft_lines:
            lines = self.nft_lines
            self.nft_lines = []
            line = self._run.line
            self._nft.objects.begin()
            self._nft.load(lines)
            self._run.line = line
        return self._nft

    def _follow_nft(self, lines: list[Line], *, is_test: bool) -> None:
        script = self._script()
        self._run.spend(len(lines))
        if self.has_iptables_commands:
            script.objects.foreign_tables = {
                f"{name} {table}"
                for family, name in FAMILY_NAMES.items()
                for table in self.dumps.xtables(family, is_legacy=False).tables
            }
        else:
            script.objects.foreign_tables = set()
        script.run(lines, is_test=is_test)
        self.flush_iptables(script.objects.flushed_families)

    def _has_nft_table(self, name: str) -> bool:
        return self._nft is not None and f"table {name}" in self._nft.objects.ruleset.children

    def flush_iptables(self, nft_families: set[str]) -> None:
        """Follow ``flush ruleset``, which also removes the tables of iptables-nft."""
        for family, name in FAMILY_NAMES.items():
            if name not in nft_families or not self.has_iptables_commands:
                continue
            self.dumps.load()
            xtables = self.dumps.xtables(family, is_legacy=False)
            chains = [chain for table in xtables.build().tables for chain in table.chains]
            if family in self._plain_tables and any(chain.rules or chain.policy == "DROP" for chain in chains):
                raise RuleSyntaxError("this also removes the iptables rules above, unless they use iptables-legacy")
            xtables.tables.clear()

    def nft_tables(self) -> tuple[ListedTable, ...]:
        if self._nft is None and is_listing(self.nft_lines):
            return parse_listing(self.nft_lines, self._name) if self.nft_lines else ()
        return parse_listing(list(self._script().objects.ruleset.listing()), self._name)

    def _ipset(self, call: Call) -> int:
        words = call.arguments
        if not {"save", "list", "-L", "-S"}.isdisjoint(words[:2]):
            self.listings.append(("ipset", words))
        if not {"restore", "-R"}.isdisjoint(words[:3]):
            return self._restore_sets(call)
        if (call.state.doubt and not {"list", "test", "save"} & set(words[:2])) or not self._is_here(call):
            self.ipsets.apply(words)
            self.ipsets.forget_members()
            return Status.PROBABLY_OK if "add" in words[:2] else Status.UNKNOWN
        return self.ipsets.apply(words)

    def _restore_sets(self, call: Call) -> int:
        flags = [word for word in call.arguments if word not in ("restore", "-R")]
        chunks = call.streams.read()
        is_readable = all(word in ("-!", "-exist", "-q") for word in flags) and self._is_here(call)
        if chunks is None or call.state.doubt or not is_readable or not is_known(*(text for _, text in chunks)):
            if chunks is not None or call.state.shell or not is_readable:
                self.ipsets.forget_members()
            return Status.PROBABLY_OK
        statuses = set()
        for _, line in _known_lines(chunks, self._run):
            if line.strip() and not line.lstrip().startswith(("#", "COMMIT")):
                statuses.add(self.ipsets.apply([*line.split(), *flags]))
            if Status.FAILED in statuses or Status.UNKNOWN in statuses:
                self.ipsets.forget_members()  # ipset sends its lines in batches, and stops at an error
                return Status.UNKNOWN
        return Status.OK if statuses <= {Status.OK} else Status.PROBABLY_OK


def _prints(tool: str, arguments: list[str]) -> bool:
    is_quiet = "tables" in tool and not tool.endswith("-save") and "-v" not in arguments
    return not is_quiet or not {"-A", "-I", "-D", "-N", "-F", "-X", "-P"} & set(arguments)


def _known_lines(chunks: list[Line] | None, run: Run) -> list[Line]:
    if chunks is None:
        raise RuleSyntaxError(LOADS_RULES)
    lines = [(number, text.removesuffix("\n")) for number, text in split_lines(chunks)]
    for number, text in lines:
        if not is_known(text) and not text.startswith("#"):
            if UNKNOWN_VALUE.fullmatch(text):
                raise RuleSyntaxError(LOADS_RULES)
            run.line = number
            require_known(text)
    return lines


def _mask_free_text(words: list[str]) -> list[str]:
    """Allow unknown values in quoted comments and log prefixes, which don't affect packets."""
    return [
        word.replace("\0", "") if option in ("--comment", "--log-prefix") and MAY_SPLIT not in word else word
        for option, word in zip(["", *words], words, strict=False)
    ]
