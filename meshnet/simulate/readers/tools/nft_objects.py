"""The tables, chains and sets of nftables, with the checks that make the kernel reject a transaction."""

from __future__ import annotations

import ipaddress
import re
from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import pairwise

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.core.model.value import value
from meshnet.core.rules.nftables.hooks import PRIORITIES
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.state import CommandFailed, Run

QUOTED = re.compile(r'"[^"]*+"')
REFERENCE = re.compile(r"\b(?:jump|goto) ++([\w./-]++)|@(?!(?:ll|nh|th|ih),)([\w./-]++)")
PLACE = re.compile(r"(index|handle|position) ++([0-9]{1,9})(?: ++|$)")
ELEMENT = re.compile(r'(?:"[^"]*+"|[^,"])++')
HOOK = re.compile(r"type (\w++) hook (\w++)")
BARE_TEXT = re.compile(r'\bcomment ++[^"\s]++ ++\S|\bprefix ++(?:[^"\s]*[^\w"\s./-]|[^A-Za-z_."\s])')
"""A comment or log prefix that has lost its quotes to the shell."""
KEYWORDS = frozenset((
    "accept", "drop", "reject", "return", "jump", "goto", "log", "limit", "counter", "ip", "ip6", "inet", "tcp", "udp",
    "icmp", "set", "map", "table", "chain", "rule", "mark", "meta", "ct", "snat", "dnat", "redirect", "masquerade",
    "tproxy", "queue", "type", "hook", "policy", "priority", "comment", "fwd", "dup", "socket", "bridge", "handle",
))  # fmt: skip
TYPE_HOOKS = {"nat": ("prerouting", "input", "output", "postrouting"), "route": ("output",)}
STATEMENT_HOOKS = {
    "dnat": ("nat", ("prerouting", "output")),
    "redirect": ("nat", ("prerouting", "output")),
    "snat": ("nat", ("postrouting", "input")),
    "masquerade": ("nat", ("postrouting",)),
    "tproxy": ("", ("prerouting",)),
}
"""The chain type and the hooks that each statement needs."""
RESTRICTED = re.compile(
    r"(?<!status )(?<!type )(?<![\w,@.-])(?:([sd]nat|tproxy)(?= (?:ip6? )?to )|(redirect|masquerade)(?= to |$))"
)
OTHER_FAMILY = {"ip": re.compile(r"\bip6 [sd]addr "), "ip6": re.compile(r"\bip [sd]addr ")}


@value
class Entry:
    """A rule or an element. The handle is 0 if it is unknown."""

    line: int
    text: str
    handle: int = 0


class Block:
    """A table, chain or set. ``entries`` holds a chain's rules or a set's elements."""

    def __init__(self, kind: str, name: str, line: int, parent: Block | None) -> None:
        self.kind = kind
        self.name = name
        self.line = line
        self.parent: Block = parent or self
        self.properties: dict[str, str] = {}
        self.entries: list[Entry] = []
        self.checked: tuple[list[Entry], int, list[tuple[int, int]]] = [], 0, []  # elements, count, sorted ranges
        self.children: dict[str, Block] = {}
        self.next_handle: int | None = 1  # a table numbers all its objects in the order of their creation

    def existing(self, kind: str, name: str) -> Block:
        if f"{kind} {name}" not in self.children:
            raise CommandFailed(f"{kind} {name[:80]} is not defined in this text")
        return self.children[f"{kind} {name}"]

    def take_handle(self) -> int:
        handle = self.next_handle or 0
        self.next_handle = handle + 1 if handle else None
        return handle

    def listing(self) -> Iterator[Line]:
        for keyword in sorted(self.properties, key=lambda keyword: keyword != "type"):
            yield self.line, self.properties[keyword]
        if self.kind == "chain":
            yield from ((entry.line, entry.text) for entry in self.entries)
        elif self.entries:
            yield self.line, f"elements = {{ {', '.join(entry.text for entry in self.entries)} }}"
        for header, child in self.children.items():
            yield child.line, f"{header} {{"
            yield from child.listing()
            yield child.line, "}"


def shared_table_error(name: str) -> RuleSyntaxError:
    return RuleSyntaxError(f"both nft and iptables change the table {name}, which iptables-nft keeps its rules in")


def _references(text: str) -> Iterator[tuple[str, str]]:
    for chain, name in REFERENCE.findall(QUOTED.sub("", text)):
        yield ("chain", chain) if chain else ("set", name)


class Objects:
    """The tables, chains and sets of nftables.

    Pasted text is checked less, because it may be a listing in any order, or expect what an earlier run left.
    """

    def __init__(self, run: Run) -> None:
        self.ruleset = Block("ruleset", "", 0, None)
        self.is_pasted = True
        self.flushed_families: set[str] = set()  # by the current transaction
        self.changes_flags = self.fails_at_commit = False  # the same
        self.foreign_tables: set[str] = set()  # those of iptables-nft
        self._run = run
        self._saved: dict[Block, tuple[dict[str, str], list[Entry], dict[str, Block]]] = {}
        self._new: set[Block] = set()
        self._unchecked: list[tuple[Block, Entry | None]] = []

    def begin(self) -> None:
        self._saved = {}
        self._new = set()
        self._unchecked = []
        self.flushed_families = set()
        self.changes_flags = self.fails_at_commit = False

    def roll_back(self) -> None:
        for block, saved in self._saved.items():
            block.properties, block.entries, block.children = saved
            block.next_handle = block.parent.next_handle = None  # the kernel doesn't reuse the numbers
        self.begin()

    def _edit(self, block: Block) -> Block:
        if not self.is_pasted and block not in self._saved:
            self._run.spend((len(block.entries) + len(block.children)) // 2000)
            self._saved[block] = dict(block.properties), list(block.entries), dict(block.children)
        return block

    def add(self, parent: Block, kind: str, name: str, *, must_be_new: bool = False) -> Block:
        if block := parent.children.get(f"{kind} {name}"):
            if must_be_new:
                raise CommandFailed(f"{kind} {name} already exists")
            if kind == "table":  # adding a table again resets its flags, and so wakes it
                self.changes_flags |= bool(self._edit(block).properties.pop("flags", None))
            return block
        bare_name = name.rpartition(" ")[2]
        if not self.is_pasted and (bare_name in KEYWORDS or not re.fullmatch(r"[A-Za-z_.][\w./-]*+", bare_name)):
            raise RuleSyntaxError(f"nft doesn't accept {bare_name[:40]} as the name of a {kind}")
        block = self._edit(parent).children[f"{kind} {name}"] = Block(kind, name, self._run.line, parent)
        parent.take_handle()
        self._new.add(block)
        self._check_later(block)
        return block

    def set_property(self, block: Block, key: str, statement: str) -> None:
        if block.kind == "table" and key not in ("flags", "comment"):
            block.next_handle = None
        self.changes_flags |= (block.kind, key) == ("table", "flags") and block not in self._new
        is_fixed = key == "type" or (key == "flags" and block.kind != "table")
        is_redeclared = is_fixed and not self.is_pasted and block not in self._new
        if is_redeclared and _normalise(block.properties.get(key, "")) != _normalise(statement):
            raise CommandFailed(f"{block.kind} {block.name} already exists with another {key}")
        self._edit(block).properties[key] = statement
        self._check_later(block)

    def delete(self, parent: Block, kind: str, name: str, *, must_exist: bool) -> None:
        if not self.is_pasted and must_exist:
            parent.existing(kind, name)
        elif not self.is_pasted:
            self._run.note("destroy is assumed to work; it needs nft 1.0.8 and Linux 6.3")
        if kind != "table" and any(self._users(parent, "chain" if kind == "chain" else "set", name)):
            raise CommandFailed(f"{kind} {name} is still in use")
        self._edit(parent).children.pop(f"{kind} {name}", None)

    def _users(self, table: Block, kind: str, name: str) -> Iterator[Block]:
        for block in table.children.values():
            self._run.spend(1 + len(block.entries) // 100)
            if any(name in entry.text and (kind, name) in _references(entry.text) for entry in block.entries):
                yield block

    def flush(self, parent: Block, kind: str, name: str) -> None:
        block = self.add(parent, kind, name) if self.is_pasted and kind == "table" else parent.existing(kind, name)
        self._run.spend(len(block.children) // 10)
        chains = [child for child in block.children.values() if child.kind == "chain"]
        flushed_blocks = chains if kind == "table" else [block]
        for flushed in flushed_blocks:
            self._edit(flushed).entries = []

    def flush_ruleset(self, family: str) -> None:
        prefix = f"table {family} " if family else ""
        tables = self._edit(self.ruleset).children
        self.ruleset.children = {key: table for key, table in tables.items() if not key.startswith(prefix)}
        self.flushed_families |= {family} if family else {"ip", "ip6"}

    def rename_chain(self, table: Block, name: str, new_name: str) -> None:
        old = table.existing("chain", name)
        handle = table.next_handle
        new = self.add(table, "chain", new_name, must_be_new=True)
        new.properties = dict(old.properties)
        new.entries = list(old.entries)
        table.next_handle = handle
        del table.children[f"chain {name}"]
        jump = re.compile(rf"\b(jump|goto) ++{re.escape(name)}(?![\w./-])")
        for block in self._users(table, "chain", name):
            self._edit(block).entries = [
                Entry(entry.line, jump.sub(lambda verb: f"{verb[1]} {new_name}", entry.text), entry.handle)
                for entry in block.entries
            ]

    def add_rule(self, chain: Block, verb: str, text: str) -> None:
        """Add, insert, replace or delete a rule. ``text`` may start with an index or a handle."""
        rules = self._edit(chain).entries
        table = chain.parent
        start = end = len(rules) if verb == "add" else 0
        place = PLACE.match(text)
        if place:
            start = self._position(chain, place[1], int(place[2])) + (verb == "add")
            end = start + (verb in ("replace", "delete"))
            text = text[place.end() :]
        needs_handle = verb in ("replace", "delete")
        if (needs_handle and not (place and place[1] == "handle")) or bool(text) == (verb == "delete"):
            raise RuleSyntaxError(f"cannot work out the effect of this '{verb} rule' command")
        if "{" in text or "," in text:  # an anonymous set may take a handle too
            table.next_handle = None
        handle = rules[start].handle if needs_handle else table.take_handle()
        rules[start:end] = [Entry(self._run.line, text, handle)] if text else []
        if text:
            self._check_later(chain, rules[start])

    def _position(self, chain: Block, keyword: str, number: int) -> int:
        if keyword == "index":
            if number >= len(chain.entries):
                raise CommandFailed(f"chain {chain.name} has no rule with index {number}")
            return number
        self._run.spend(len(chain.entries) // 100)
        handles = [entry.handle for entry in chain.entries]
        if not number or number not in handles:
            raise RuleSyntaxError(f"cannot work out which rule has handle {number}")
        return handles.index(number)

    def add_elements(self, block: Block, text: str) -> None:
        self._edit(block).entries += (Entry(self._run.line, element) for element in _elements(text))
        self._check_later(block)

    def delete_elements(self, block: Block, text: str) -> None:
        self._run.spend(len(block.entries) // 10)
        keys = {_key(entry.text) for entry in block.entries}
        deleted = set(map(_key, _elements(text)))
        if not deleted <= keys or "auto-merge" in block.properties:
            raise RuleSyntaxError("cannot work out which elements this command deletes")
        self._edit(block).entries = [entry for entry in block.entries if _key(entry.text) not in deleted]

    def _check_later(self, block: Block, rule: Entry | None = None) -> None:
        if not self.is_pasted:
            self._unchecked.append((block, rule))

    def check(self) -> None:
        """Check a complete statement. Inside a table's block, a rule may come before the chain that it jumps to."""
        unchecked = dict.fromkeys(self._unchecked)
        self._unchecked = []
        for block, rule in unchecked:
            if rule:
                self._run.line = rule.line
                self._check_rule(block, rule.text)
            elif block.kind == "chain":
                _check_chain(block)
            elif block.kind in ("set", "map"):
                self._check_set(block)

    def _check_rule(self, chain: Block, text: str) -> None:
        table = chain.parent
        syntax = QUOTED.sub('""', text)
        if BARE_TEXT.search(syntax):
            raise RuleSyntaxError("nft needs double quotes around this text, and the shell has removed them")
        if re.search(r'\bcomment "" ++[^,:}]', syntax):
            raise RuleSyntaxError("nft takes a comment only at the end of a rule")
        other_family = OTHER_FAMILY.get(table.name.partition(" ")[0])
        if other_family and other_family.search(syntax):
            raise CommandFailed(f"table {table.name} doesn't see this address family")
        for kind, name in _references(text):
            if kind == "chain" and "type" in table.existing(kind, name).properties:
                raise CommandFailed(f"cannot jump to the base chain {name}")
            if kind == "set" and f"map {name}" not in table.children and not re.search(r"flow \w+ @", syntax):
                table.existing(kind, name)
        statements = self._restricted_statements(table, text)
        if not statements:
            return
        for base_type, hook in self._hooks(chain):
            for statement in statements:
                needed_type, hooks = STATEMENT_HOOKS[statement]
                if hook not in hooks or needed_type not in ("", base_type):
                    self.fails_at_commit = True
                    raise CommandFailed(f"{statement} doesn't work in a {base_type} chain at the {hook} hook")

    def _restricted_statements(self, table: Block, text: str) -> set[str]:
        """Return the statements that work only at some hooks, in a rule and in the chains that it leads to."""
        statements = set()
        pending = [text]
        visited = set()
        while pending:
            text = pending.pop()
            statements |= {first or second for first, second in RESTRICTED.findall(QUOTED.sub("", text))}
            for kind, name in _references(text):
                if kind == "chain" and name not in visited and (chain := table.children.get(f"chain {name}")):
                    visited.add(name)
                    self._run.spend(len(chain.entries) // 10)
                    pending += (entry.text for entry in chain.entries)
        return statements

    def _hooks(self, chain: Block) -> Iterator[tuple[str, str]]:
        """Yield the type and hook of each base chain that leads to a chain."""
        pending = [chain]
        visited = {chain}
        while pending:
            chain = pending.pop()
            if hook := HOOK.match(" ".join(chain.properties.get("type", "").split())):
                yield hook[1], hook[2]
                continue
            users = set(self._users(chain.parent, "chain", chain.name)) - visited
            visited |= users
            pending += users

    def _check_set(self, block: Block) -> None:
        if "type" not in block.properties and "typeof" not in block.properties:
            raise CommandFailed(f"{block.kind} {block.name} has no type")
        if block.checked[0] is not block.entries:  # only additions keep the list
            block.checked = block.entries, 0, []
        entries, count, ranges = block.checked
        block.checked = entries, len(entries), ranges
        self._run.spend((len(entries) - count) // 4)
        for key in (_key(entry.text) for entry in entries[count:]):
            if "interval" not in block.properties.get("flags", ""):
                if re.search(r"[0-9:]/[0-9]|^[0-9.]++ ?- ?[0-9]", key):
                    raise CommandFailed(f"{block.kind} {block.name} needs the flag interval for a range")
            elif "auto-merge" not in block.properties and (new := _range(key)):
                insort(ranges, new)
                index = bisect_left(ranges, new)
                neighbours = pairwise(ranges[max(0, index - 1) : index + 2])
                if any(first != second and first[1] >= second[0] for first, second in neighbours):
                    raise RuleSyntaxError(f"elements of {block.name} overlap, which only some versions of nft accept")


def _check_chain(chain: Block) -> None:
    hook = HOOK.match(" ".join(chain.properties.get("type", "").split()))
    if chain.properties.get("policy", "policy accept").split()[1:] not in (["accept"], ["drop"]):
        raise RuleSyntaxError("invalid chain policy (expected accept or drop)")
    if "policy" in chain.properties and not hook:
        raise CommandFailed(f"chain {chain.name} has no hook, so it can't have a policy")
    if hook and hook[2] not in TYPE_HOOKS.get(hook[1], (hook[2],)):
        raise CommandFailed(f"a {hook[1]} chain doesn't work at the {hook[2]} hook")


def _range(key: str) -> tuple[int, int] | None:
    first, _, last = key.partition("-")
    try:
        if first.strip().isdigit():
            return int(first), int(last or first)
        networks = [ipaddress.ip_network(text.strip(), strict=False) for text in (first, last or first)]
    except ValueError:
        return None
    return int(networks[0][0]), int(networks[1][-1])


def _elements(text: str) -> list[str]:
    return [element for part in ELEMENT.findall(text.partition("{")[2].rpartition("}")[0]) if (element := part.strip())]


def _key(element: str) -> str:
    return element.partition(" : ")[0].strip()


def _normalise(statement: str) -> list[str]:
    return [str(PRIORITIES.get(word, word)) for word in statement.replace(",", " ").split()]
