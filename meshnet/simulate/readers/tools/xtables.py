"""The tables of one iptables variant and address family, and what each command does to them."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice, pairwise

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RuleSyntaxError
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.text import split_tokens
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.iptables.iptables_rule import parse_rules
from meshnet.core.rules.iptables.vocabulary import ADD_ON_TARGETS, TARGETS
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table, quote
from meshnet.core.rules.unread import UnreadTarget
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.state import CommandFailed, Run, Status
from meshnet.simulate.readers.tools.iptables_arguments import (
    OPERAND_COUNTS,
    RULE_VERBS,
    Arguments,
    RestoreOptions,
    split_arguments,
)
from meshnet.simulate.readers.tools.iptables_limits import allowed_hooks, check_rule, is_same_rule, is_stock

CHAIN_NAME = re.compile(r"[^\s!-]\S{0,27}")
FOREIGN_NAME = re.compile(r"DOCKER|KUBE-|CNI-|LIBVIRT_|NETAVARK|cali-|ufw6?-|f2b-")
"""The chains of other software. A script that needs one can't be read as if it were missing."""
REMOVAL = re.compile(r"-[FDR]|--(?:flush|delete|replace)")
COUNTERS = re.compile(r"\[[0-9]++:[0-9]++\] ++")


class Builder:
    """One table. Built-in chains appear when a command first needs them."""

    def __init__(self, table: Table) -> None:
        self.name = table.name
        self.policies = {chain.name: chain.policy for chain in table.chains}
        self.rules: dict[str, list[Rule]] = {chain.name: [] for chain in table.chains}
        self.callers: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for chain in table.chains:
            self.splice(chain.name, 0, 0, chain.rules)

    def build(self) -> Table:
        chains = (Chain(name, self.policies[name], tuple(rules)) for name, rules in self.rules.items())
        return Table(self.name, tuple(chains))

    def is_built_in(self, chain: str) -> bool:
        return chain in BUILT_IN_CHAINS.get(self.name, ())

    def has(self, chain: str) -> bool:
        return chain in self.rules or self.is_built_in(chain)

    def declare(self, chain: str) -> None:
        self.rules.setdefault(chain, [])
        self.policies.setdefault(chain, "ACCEPT" if self.is_built_in(chain) else "")

    def chain(self, name: str) -> list[Rule]:
        if not self.has(name):
            raise _missing(name, self.name)
        self.declare(name)
        return self.rules[name]

    def splice(self, chain: str, start: int, end: int | None, rules: Iterable[Rule] = ()) -> None:
        for rule, change in (*((old, -1) for old in self.rules[chain][start:end]), *((new, 1) for new in rules)):
            if isinstance(rule.target, Jump):
                callers = self.callers[rule.target.chain]
                callers[chain] += change
                if not callers[chain]:
                    del callers[chain]
        self.rules[chain][start:end] = rules


def _missing(chain: str, table: str) -> Exception:
    problem = f"unknown chain {chain[:40]} in table {table}"
    if FOREIGN_NAME.match(chain):
        return RuleSyntaxError(f"{problem}; it belongs to other software, whose rules this text doesn't show")
    return CommandFailed(problem)


class Xtables:
    def __init__(self, family: Family, run: Run, *, is_legacy: bool) -> None:
        self.tables: dict[str, Builder] = {}
        self.family = family
        self._run = run
        self.is_legacy = is_legacy

    def build(self) -> RuleSet:
        return RuleSet(self.family, tuple(table.build() for table in self.tables.values()))

    def apply(self, arguments: Arguments) -> int:
        """Follow one command and return its status. Raises CommandFailed if it would change nothing and fail."""
        verb = arguments.verb
        operands = arguments.operands
        name = arguments.table or "filter"
        if not verb:
            raise RuleSyntaxError("expected an iptables command such as -A")
        if name not in BUILT_IN_CHAINS:
            raise RuleSyntaxError(f"unknown table {name[:40]}")
        if len(operands) < OPERAND_COUNTS[verb][0]:
            raise RuleSyntaxError(f"missing argument after {verb}")
        words = [word for word in arguments.rule if word != f"-{self.family}"]
        if words and verb not in RULE_VERBS:
            raise RuleSyntaxError(f"unexpected argument for {verb}: {words[0][:80]}")
        table = self.tables.get(name) or Builder(Table(name, ()))
        if verb in RULE_VERBS:
            status = self._change_rules(table, verb, operands, words)
        else:
            status = self._change_chains(table, verb, operands)
        if table.rules:
            self.tables[name] = table
        return status

    def _change_chains(self, table: Builder, verb: str, operands: tuple[str, ...]) -> int:
        match verb, operands:
            case "-N", (chain,):
                self._check_new_name(table, chain)
                table.declare(chain)
            case "-P", (chain, policy):
                self._set_policy(table, chain, policy)
            case "-E", (chain, new_name):
                self._rename(table, chain, new_name)
            case "-F" | "-X", _:
                self._run.spend(0 if operands else len(table.rules) // 10)
                (_flush if verb == "-F" else _delete_chains)(table, operands)
            case "-L" | "-S" | "-Z", (chain, *position):
                if not table.has(chain):
                    return Status.UNKNOWN if FOREIGN_NAME.match(chain) else Status.FAILED
                return Status.UNKNOWN if position else Status.OK
        return Status.OK

    def _check_new_name(self, table: Builder, chain: str) -> None:
        if not CHAIN_NAME.fullmatch(chain) or chain in TARGETS:
            raise RuleSyntaxError(f"invalid chain name {chain[:40]}")
        if table.has(chain):
            raise CommandFailed(f"chain {chain} already exists")

    def _set_policy(self, table: Builder, chain: str, policy: str) -> None:
        if not table.is_built_in(chain):
            raise CommandFailed(f"{chain[:40]} is not a built-in chain of the {table.name} table")
        if policy != "ACCEPT" and (policy != "DROP" or table.name == "nat"):
            raise CommandFailed(f"{policy[:40]} is not a policy for the {table.name} table")
        table.declare(chain)
        table.policies[chain] = policy

    def _rename(self, table: Builder, chain: str, new_name: str) -> None:
        if table.is_built_in(chain):
            raise CommandFailed(f"{chain} is a built-in chain")
        rules = list(table.chain(chain))
        self._check_new_name(table, new_name)
        table.declare(new_name)
        table.splice(chain, 0, None)
        table.splice(new_name, 0, 0, rules)
        for caller in list(table.callers[chain]):
            self._run.spend(len(table.rules[caller]) // 10)
            table.splice(caller, 0, None, [_retarget(rule, chain, new_name) for rule in table.rules[caller]])
        del table.rules[chain], table.policies[chain]

    def _change_rules(self, table: Builder, verb: str, operands: tuple[str, ...], words: list[str]) -> int:
        chain, *position = operands
        if position and not re.fullmatch("[1-9][0-9]{0,8}", position[0]):
            raise RuleSyntaxError(f"invalid rule number {position[0][:40]}")
        is_numbered_deletion = verb == "-D" and bool(position)
        if is_numbered_deletion and words:
            raise RuleSyntaxError("-D takes either a number or a rule")
        new_rules = [] if is_numbered_deletion else self._parse(words, table, chain)
        if verb in ("-C", "-D") and not table.has(chain):
            raise CommandFailed(f"unknown chain {chain[:40]} in table {table.name}")
        rules = table.chain(chain)
        if position or verb in ("-C", "-D"):
            self._run.spend(len(rules) // 100 * max(1, len(new_rules)))
            if any(isinstance(rule.target, UnreadTarget) for rule in rules):
                raise RuleSyntaxError(f"the command depends on rules of {chain} that the text doesn't show")
        if verb in ("-C", "-D") and not position:
            return self._find(table, chain, new_rules, deletes=verb == "-D")
        if position:
            index = int(position[0]) - 1
        elif verb == "-A":
            index = len(rules)
        else:
            index = 0
        end = index + (verb in ("-D", "-R"))
        if end > len(rules):
            raise CommandFailed(f"{chain} has no rule {index + 1}")
        if verb == "-R" and len(new_rules) > 1:
            raise RuleSyntaxError("-R takes a single address, not a list")
        if new_rules:
            self._check_reach(table, chain, new_rules[0])
        table.splice(chain, index, end, new_rules[::-1] if verb == "-I" else new_rules)
        return _status_of(new_rules[0]) if new_rules else Status.OK

    def _parse(self, words: list[str], table: Builder, chain: str) -> list[Rule]:
        if "-4" in words or "-6" in words:
            raise RuleSyntaxError(f"the command is for IPv{self.family} only")
        everything = "0.0.0.0/0" if self.family == 4 else "::/0"
        options = ("-s", "-d", "--source", "--destination", "--src", "--dst")
        text = " ".join(
            everything if word in ("0/0", "0.0.0.0/0", "::/0") and option in options else quote(word)
            for option, word in pairwise(["", *words])
        )
        rules = parse_rules(text, self.family, self._run.line)
        self._run.spend(len(rules) + len(words) // 4)
        check_rule(text, table.name, chain)
        target = rules[0].target
        if isinstance(target, Jump) and target.chain in ADD_ON_TARGETS and not table.has(target.chain):
            return [replace(rule, target=UnknownTarget((target.chain,))) for rule in rules]
        return rules

    def _find(self, table: Builder, chain: str, wanted: list[Rule], *, deletes: bool) -> int:
        rules = table.rules[chain]
        indexes = [
            next((index for index, rule in enumerate(rules) if is_same_rule(rule, other, self.family)), None)
            for other in wanted
        ]
        if len(wanted) > 1 and len(set(indexes) - {None}) not in (0, len(wanted)):
            raise RuleSyntaxError("only some addresses of the list have this rule, and iptables versions differ then")
        if deletes and None in indexes:
            raise CommandFailed(f"{chain} has no such rule")
        for index in sorted((index for index in indexes if index is not None and deletes), reverse=True):
            table.splice(chain, index, index + 1)
        return Status.FAILED if None in indexes else Status.OK

    def _check_reach(self, table: Builder, chain: str, rule: Rule) -> None:
        """Check the rule, and those that it jumps to, against the hooks that lead to its chain."""
        if isinstance(rule.target, Jump):
            if not table.has(rule.target.chain):
                raise _missing(rule.target.chain, table.name)
            if table.is_built_in(rule.target.chain):
                raise CommandFailed(f"cannot jump to the built-in chain {rule.target.chain}")
        above = {chain}
        pending = [chain]
        while pending:
            callers = table.callers[pending.pop()].keys() - above
            self._run.spend(len(callers) // 10)
            above |= callers
            pending += callers
        hooks = set(filter(table.is_built_in, above))
        for reached in self._reached(table, rule):
            if isinstance(reached.target, Jump) and reached.target.chain in above:
                raise RuleSyntaxError(f"jump loop between chains {chain} and {reached.target.chain}")
            if unsupported := hooks - allowed_hooks(reached):
                raise CommandFailed(f"the rule in line {reached.line} doesn't work in {min(unsupported)}")

    def _reached(self, table: Builder, rule: Rule) -> Iterator[Rule]:
        pending = [rule]
        visited = set()
        while pending:
            yield (rule := pending.pop())
            if isinstance(rule.target, Jump) and rule.target.chain not in visited:
                visited.add(rule.target.chain)
                pending += (rules := table.rules.get(rule.target.chain, []))
                self._run.spend(len(rules) // 10)

    def restore(self, lines: Iterable[Line], options: RestoreOptions) -> int:
        """Follow iptables-restore, which commits table by table and stops at the first error."""
        statuses = set()
        for name, table_lines in _split_tables(lines, self._run):
            if options.table not in ("", name):
                continue
            committed = dict(self.tables)
            self.tables[name] = table = self._start_restore(name, options)
            try:
                for self._run.line, line in table_lines:
                    statuses.add(self._restore_line(table, line, options))
            except CommandFailed as error:
                self.tables = committed
                # The kernel checks rules only at COMMIT, when a later line may have removed this one.
                later_lines = (line for number, line in table_lines if number >= self._run.line)
                if any(REMOVAL.match(line) for line in islice(later_lines, 1, None)):
                    raise RuleSyntaxError(str(error)) from None
                raise
            if options.is_test:
                self.tables = committed
        return Status.UNKNOWN if Status.UNKNOWN in statuses else Status.OK

    def _start_restore(self, name: str, options: RestoreOptions) -> Builder:
        old = self.tables[name].build() if name in self.tables else Table(name, ())
        self._run.spend(sum(1 + len(chain.rules) for chain in old.chains) // 10)
        if options.noflush:
            return Builder(old)
        # Only iptables-legacy keeps the policies of a table that it flushes.
        chains = (replace(chain, rules=()) for chain in old.chains if chain.policy and self.is_legacy)
        return Builder(Table(name, tuple(chains)))

    def _restore_line(self, table: Builder, line: str, options: RestoreOptions) -> int:
        if line.startswith(":"):
            self._restore_chain(table, line[1:].split(), options)
            return Status.OK
        counters = COUNTERS.match(line)
        arguments = split_arguments(split_tokens(line[counters.end() if counters else 0 :]))
        if arguments.table or not line.startswith(("-", "[")):
            raise RuleSyntaxError(f"expected a chain (:NAME POLICY), a rule without -t, or COMMIT: {line[:80]}")
        if arguments.rule[:1] == (f"-{10 - self.family}",) or line.startswith(f"-{10 - self.family} "):
            return Status.OK  # each program skips the rules of the other family
        if arguments.verb in ("-F", "-X") and not arguments.operands and not self.is_legacy:
            has_effect = any(table.rules.values()) if arguments.verb == "-F" else "" in table.policies.values()
            if has_effect:
                raise RuleSyntaxError(
                    f"iptables-nft-restore misses chains with a bare {arguments.verb}; name each chain"
                )
        status = self.apply(replace(arguments, table=table.name))
        if status == Status.FAILED:
            raise CommandFailed(f"{arguments.verb} finds nothing")
        return status

    def _restore_chain(self, table: Builder, fields: list[str], options: RestoreOptions) -> None:
        if len(fields) not in (2, 3):
            raise RuleSyntaxError("invalid chain declaration (expected ':NAME ACCEPT [0:0]' or ':NAME - [0:0]')")
        chain, policy = fields[:2]
        if table.is_built_in(chain):
            table.declare(chain)
            if policy != "-":
                if policy == "DROP" and table.name == "nat":
                    raise RuleSyntaxError("DROP is not a policy for the nat table")
                self._set_policy(table, chain, policy)
        elif policy != "-":
            raise RuleSyntaxError(f"{chain[:40]} is not a built-in chain, so its policy must be -")
        elif table.has(chain) and (options.noflush or not self.is_legacy):
            table.splice(chain, 0, None)
        else:
            self._check_new_name(table, chain)
            table.declare(chain)


def _split_tables(lines: Iterable[Line], run: Run) -> Iterator[tuple[str, list[Line]]]:
    name = ""
    body = list[Line]()
    for run.line, line in lines:
        if not line or line.startswith("#"):
            continue
        if not name:
            name = line[1:].strip()
            body = []
            if not line.startswith("*") or name not in BUILT_IN_CHAINS:
                raise RuleSyntaxError(f"expected a table header such as *nat: {line[:80]}")
        elif line == "COMMIT":
            yield name, body
            name = ""
        elif line.strip() == "COMMIT" or (line.lstrip().startswith((":", "*")) and line[0].isspace()):
            raise RuleSyntaxError("iptables-restore rejects blanks around this line")
        elif line.strip():
            body.append((run.line, line.strip()))
    if name:
        raise RuleSyntaxError(f"missing COMMIT for table {name}; is the file truncated?")


def _flush(table: Builder, names: tuple[str, ...]) -> None:
    for name in names or table.rules:
        if not table.has(name):
            raise CommandFailed(f"unknown chain {name[:40]} in table {table.name}")
        if name in table.rules:
            table.splice(name, 0, None)


def _delete_chains(table: Builder, names: tuple[str, ...]) -> None:
    chains = names or [name for name in table.rules if not table.is_built_in(name)]
    for name in chains:
        if table.is_built_in(name):
            raise RuleSyntaxError("whether -X deletes a built-in chain depends on the version of iptables")
        if name not in table.rules:
            raise CommandFailed(f"unknown chain {name[:40]} in table {table.name}")
        if table.rules[name] or table.callers[name]:
            raise CommandFailed(f"chain {name} is still in use")
    for name in chains:
        del table.rules[name], table.policies[name]


def _retarget(rule: Rule, chain: str, new_name: str) -> Rule:
    if not isinstance(rule.target, Jump) or rule.target.chain != chain:
        return rule
    text = re.sub(rf"((?:-[jg]|--jump|--goto) ){re.escape(chain)}(?!\S)", lambda jump: jump[1] + new_name, rule.text)
    return replace(rule, target=replace(rule.target, chain=new_name), text=text)


def _status_of(rule: Rule) -> Status:
    """Return the status of adding a rule. If meshnet doesn't understand a part, iptables may reject it."""
    if not is_stock(rule.text) or (isinstance(rule.target, UnknownTarget) and rule.target.tokens[0] not in TARGETS):
        return Status.UNKNOWN
    is_understood = not any(isinstance(part, UnknownMatch | UnknownTarget) for part in (*rule.matches, rule.target))
    return Status.OK if is_understood else Status.PROBABLY_OK
