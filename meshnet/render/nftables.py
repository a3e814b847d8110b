"""Program to one nftables table of family ``inet``, for both IP families from one text.

Each chain of the program is a chain here, ``nat_out`` for ``MESHNET_OUT`` in nat, and each hook that it has entries in
is a base chain at the priority of iptables' table, by number: nft 1.0.6 takes the name ``dstnat`` on prerouting alone.
What several values may match is a named set of intervals, of interfaces one of names, and rules that ask for the same
values share it; so 10,000 blocks cost a packet a search in a tree, and are written once.
"""

from __future__ import annotations

from meshnet.model.hooks import NAT_PRIORITIES, PRIORITIES, TABLES
from meshnet.model.names import parse_rule_id, rule_comment
from meshnet.model.nft import NftChain, NftSet, NftTable, is_own_name
from meshnet.model.ranges import format_range, merge_ranges
from meshnet.model.value import replace
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.match import nft_negation

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.model.cidr import Family
    from meshnet.model.hooks import Hook, TableName
    from meshnet.model.nft import SetType
    from meshnet.model.ranges import Ranges
    from meshnet.rules.match import Match, Target
    from meshnet.rules.program import Program, SpecChain, SpecRule

HOOKS: tuple[Hook, ...] = ("PREROUTING", "OUTPUT")
NO_LISTENER_SUFFIX = ".no-listener"
"""After the id of a TPROXY rule: the rule for what found nobody. xt_TPROXY drops that, nft's goes on to the next
rule, and a call would reach the application past a sidecar that isn't there yet."""

LOG_GROUP, SNAPLEN, MAX_LOG_PREFIX_LENGTH = 1337, 20, 127
"""As istio-iptables' own (--iptables-trace-logging); a prefix has 127 bytes (NF_LOG_PREFIXLEN)."""

NO_OWNER_SUFFIX = ".no-owner"
"""After the id of a rule about everybody but some: the rule for packets that no process sent."""


def render(program: Program, name: str, *, traced: bool = False) -> NftTable:
    """The table ``name``. UnsupportedError for what nft can't express."""
    writer = _Writer(program, traced)
    chains = [chain for item in program.chains for chain in writer.chain(item)]
    chains += [base for table in TABLES for hook in HOOKS if (base := writer.base(table, hook)) is not None]
    return NftTable(name, tuple(writer.sets.values()), tuple(sorted(chains, key=lambda chain: chain.name)))


def extract_rule_id(text: str) -> str:
    """The id of the program's rule that a rule's text was made from."""
    comment = text.rpartition(' comment "')[2].removesuffix('"')
    return base_rule_id(parse_rule_id(comment))


def base_rule_id(rule_id: str) -> str:
    """The id of the program's rule behind that of one that came of it."""
    return rule_id.removesuffix(NO_LISTENER_SUFFIX).removesuffix(NO_OWNER_SUFFIX)


def chain_name(table: str, name: str) -> str:
    """The chain of a program's chain, such as ``mangle_inbound``; one of profile istio is ``nat_istio_output``."""
    return f"{table}_{name.removeprefix('MESHNET_').lower()}"


def base_chain_header(table: TableName, hook: Hook) -> str:
    """What makes a base chain. In mangle's OUTPUT only the type ``route`` has a packet routed by its new mark."""
    kind = "nat" if table == "nat" else "route" if (table, hook) == ("mangle", "OUTPUT") else "filter"
    priority = NAT_PRIORITIES[hook] if table == "nat" else PRIORITIES[table]
    return f"type {kind} hook {hook.lower()} priority {priority}; policy accept;"


class _Writer:
    """One table while it is written; ``sets`` by what is in them, in the order in which rules asked for them."""

    def __init__(self, program: Program, traced: bool) -> None:
        self._program = program
        self._traced = traced
        self.sets: dict[tuple[SetType, Ranges], NftSet] = {}
        self._names: set[str] = set()

    def chain(self, chain: SpecChain) -> Iterator[NftChain]:
        """A chain of the program; more than one where a rule about everybody but some needs the rest of it apart."""
        name = chain_name(chain.table, chain.name)
        written, texts, part = name, [], 1
        for rule in self._rules(chain.rules):
            if _everybody_but(rule):
                part += 1
                rest = f"{name}_{part}"
                texts += self._everybody_but(rule, rest)
                yield NftChain(written, "", tuple(texts))
                written, texts = rest, []
            else:
                texts += self._texts(rule)
        yield NftChain(written, "", tuple(texts))

    def base(self, table: TableName, hook: Hook) -> NftChain | None:
        entries = [entry.rule for entry in self._program.entries if (entry.table, entry.hook) == (table, hook)]
        texts = [text for rule in self._rules(self._in_families(entries)) for text in self._texts(rule)]
        return NftChain(f"{table}_{hook.lower()}", base_chain_header(table, hook), tuple(texts)) if texts else None

    def _rules(self, rules: Iterable[SpecRule]) -> Iterator[SpecRule]:
        held = (rule for rule in rules if any(rule.applies_to(family) for family in self._program.families))
        return (part for rule in held for part in _apart(rule))

    def _in_families(self, rules: Iterable[SpecRule]) -> Iterator[SpecRule]:
        """A table is of both families: a program of one alone has its entries say so."""
        families = self._program.families
        return (replace(rule, family=families[0]) if len(families) == 1 else rule for rule in rules)

    def _everybody_but(self, rule: SpecRule, rest: str) -> list[str]:
        """Whoever is listed goes on in the rest of the chain, and all others, packets without an owner included, take
        the rule's way out."""
        (who,) = [match for match in rule.matches if isinstance(match, Owner)]
        family = self._family(rule)
        listed = replace(who, negated=False, ownerless=False).to_nft(RuleContext(rule, self))
        return [
            *self._written([*family, listed], f"goto {rest}", rule.id),
            *self._written(family, rule.target.to_nft(RuleContext(rule, self)), rule.id + NO_OWNER_SUFFIX),
            *(self._written([], f"goto {rest}", rule.id) if family else []),
        ]

    def _texts(self, rule: SpecRule) -> list[str]:
        """The rules of nftables that one rule of the program becomes: none when it can't match anything."""
        every = [match for match in rule.matches if _asks_every_address(match, rule.family)]
        if any(isinstance(match, Address) and match.negated for match in every):
            return []
        matches = sorted((match for match in rule.matches if match not in every), key=lambda match: match.sort_order)
        words = RuleContext(rule, self)
        phrases = [*self._family(rule), *filter(None, (match.to_nft(words) for match in matches))]
        texts = self._written(phrases, rule.target.to_nft(words), rule.id)
        if isinstance(rule.target, Tproxy):
            texts += self._written(phrases, "drop", rule.id + NO_LISTENER_SUFFIX)
        return texts

    def _written(self, phrases: list[str], target: str, rule_id: str) -> list[str]:
        comment = f'comment "{rule_comment(rule_id)}"'
        logged = [
            *phrases,
            f'log prefix "{rule_id[:MAX_LOG_PREFIX_LENGTH]}" snaplen {SNAPLEN} group {LOG_GROUP}',
            comment,
        ]
        rule = [*phrases, "counter", target, comment]
        return [" ".join(text) for text in ([logged, rule] if self._traced else [rule])]

    def _family(self, rule: SpecRule) -> list[str]:
        """The family, where no address says it."""
        says = any(isinstance(item, Address) and not _asks_every_address(item, rule.family) for item in rule.matches)
        return [] if rule.family is None or says else [f"meta nfproto ipv{rule.family}"]

    def set_name(self, kind: SetType, spans: Ranges, origin: str) -> str:
        """The name of the set with these values: the spec's field that first asked for them, and a family."""
        made = self.sets.get((kind, spans))
        if made is None:
            wanted = "".join(letter if letter.isalnum() else "_" for letter in origin).strip("_")
            wanted = wanted if is_own_name(wanted) else f"{wanted}_values"
            wanted += {"ipv4_addr": "_ipv4", "ipv6_addr": "_ipv6"}.get(kind, "")
            name, number = wanted, 1
            while name in self._names:
                number += 1
                name = f"{wanted}_{number}"
            self._names.add(name)
            made = self.sets[kind, spans] = NftSet(name, kind, spans)
        return made.name


class RuleContext:
    """What the matches and the target of one rule are told (``rules.match.NftRule``)."""

    def __init__(self, rule: SpecRule, writer: _Writer) -> None:
        self._rule = rule
        self._writer = writer
        self.family = rule.family
        self.matches = rule.matches
        self.protocol = next((match.name for match in rule.matches if isinstance(match, Protocol)), "")

    def format_comparison(self, field: str, kind: SetType, spans: Ranges, negated: bool) -> str:
        found = merge_ranges(spans)
        if len(found) == 1:
            return f"{field} {nft_negation(negated)}{format_range(kind, *found[0])}"
        return f"{field} {nft_negation(negated)}@{self._writer.set_name(kind, found, self._rule.origin)}"

    def chain(self, name: str) -> str:
        return chain_name(self._rule.id.partition(".")[0], name)


def _asks_every_address(match: Match, family: Family | None) -> bool:
    return family is not None and isinstance(match, Address) and match.is_everything(family)


def _everybody_but(rule: SpecRule) -> bool:
    matches: tuple[Match, ...] = rule.matches
    target: Target = rule.target
    leaves = isinstance(target, Return) or (isinstance(target, Jump) and target.goto)
    return leaves and len(matches) == 1 and isinstance(matches[0], Owner) and matches[0].ownerless


def _apart(rule: SpecRule) -> Iterator[SpecRule]:
    """A rule for the whole names, and one for each beginning of a name: nft before 1.0.3 takes none into a set."""
    for place, match in enumerate(rule.matches):
        if isinstance(match, Interface) and not match.negated:
            whole, beginnings = match.split_wildcards()
            parts = [part for part in (whole, *((name,) for name in beginnings)) if part]
            if len(parts) > 1:
                for names in parts:
                    matches = (*rule.matches[:place], replace(match, names=names), *rule.matches[place + 1 :])
                    yield from _apart(replace(rule, matches=matches))
                return
    yield rule
