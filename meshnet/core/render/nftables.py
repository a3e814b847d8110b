"""Render a Program (a compiled spec) as a single ``inet`` table that covers both IPv4 and IPv6.

Each program chain becomes a regular chain: ``MESHNET_OUT`` in the nat table becomes ``nat_out``. Each hook in use gets
a base chain with the priority of the corresponding iptables table. A match with several values becomes a named set,
shared by all rules that use the same values.

nftables differs from iptables in these ways:

- **``tproxy`` neither ends evaluation nor drops packets if no socket listens, and **``skgid !=`` doesn't match packets
  without an owner. iptables does both, so meshnet adds rules.
- ``socket`` also finds wildcard listeners, unlike iptables' match. ``socket wildcard`` never matches TIME-WAIT or
  half-open sockets. ``socket transparent <= 1`` matches any socket.
- In an inet table, ``tproxy`` must name the family exactly if the rule matches on an address.
- After TPROXY, ``fib saddr . mark . iif oif missing drop`` also drops local traffic on ``lo`` (Linux 7.3).
- In prerouting, ``oifname`` is empty, so ``oifname != "lo"`` matches every packet.
- nft accepts rules without effect: an owner match in prerouting, ``iifname`` in output, a conntrack match at raw
  priority, or a zone at any other. A mark reroutes only in a chain of type ``route``.

Every rule has an id and a counter, so that ``verify`` can list those that no packet reached. With those counters,
verdict maps would be no shorter, so meshnet uses none.

A rule whose id ends in ``.no-listener`` drops the packet if the proxy isn't listening, and one in ``.no-owner`` matches
packets without a socket owner. A set is named after its spec field, as in ``outbound_excludeCidrs_ipv4``.
"""

from __future__ import annotations

from binascii import crc32
from collections.abc import Iterable, Iterator

from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import NAT_PRIORITIES, PRIORITIES, TABLES, Hook, TableName
from meshnet.core.model.names import parse_rule_id, rule_comment
from meshnet.core.model.nft import NftChain, NftSet, NftTable, SetType, is_safe_name
from meshnet.core.model.ranges import Ranges, format_range, merge_ranges
from meshnet.core.model.rule_id import NO_LISTENER_SUFFIX, NO_OWNER_SUFFIX, RuleId
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import SET_TYPES, Address
from meshnet.core.rules.extensions.admitted import Admitted
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match, Target, nft_negation
from meshnet.core.rules.program import Program, SpecChain, SpecRule

HOOKS: tuple[Hook, ...] = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")

# The log settings of istio-iptables' --iptables-trace-logging, and the kernel's prefix limit (NF_LOG_PREFIXLEN).
LOG_GROUP = 1337
SNAPLEN = 20
MAX_LOG_PREFIX_LENGTH = 127

SHARED_HOST_OFFSETS = {("nat", "PREROUTING"): -1, ("nat", "OUTPUT"): -1, ("mangle", "PREROUTING"): 1}
"""At equal priority, the table that was loaded last comes first. Captures precede a container engine's DNAT, and follow
wg-quick's rule that overwrites the mark of every UDP packet."""

HOST_OFFSETS = {**SHARED_HOST_OFFSETS, ("mangle", "OUTPUT"): -1, ("mangle", "POSTROUTING"): -1}
"""A ``Host`` also reads its proxy's mark before another program changes it, and clears its own before one saves it."""

ZONE_PRIORITY = -201
"""Right before conntrack, so after other programs' NOTRACK rules. For a ``Host``, and a sidecar with redirected UDP."""

LATE_PRIORITY = 109
"""After the chains in which other programs set marks, including nat and filter."""

LONG_SET = 1000
"""A set this long is named after its content. nft fills a new set much faster than it refills an old one."""


def render(program: Program, name: str, *, traced: bool = False) -> NftTable:
    """Render the program as a table called ``name``. If ``traced`` is true, add a logging rule before each rule.

    Raises UnsupportedError if a rule cannot be expressed in nftables.
    """
    program = _without_idle_raw_chains(program)
    renderer = _TableRenderer(program, traced)
    chains = [chain for program_chain in program.chains for chain in renderer.render_chain(program_chain)]
    bases = [renderer.render_base_chain(table, hook) for table in TABLES for hook in HOOKS]
    bases += [renderer.render_base_chain(entry.table, entry.hook, late=True) for entry in program.entries if entry.late]
    chains += filter(None, bases)
    admitted = (NftSet(name, SET_TYPES[family], ()) for name, family in program.admitted_sets().items())
    return NftTable(name, (*renderer.sets.values(), *admitted), tuple(sorted(chains, key=lambda chain: chain.name)))


def _without_idle_raw_chains(program: Program) -> Program:
    """Leave out a raw chain whose rules only iptables needs, because its hook would cost every packet."""
    raw = (chain for chain in program.chains if chain.table == "raw" and chain.rules)
    idle = [chain for chain in raw if all(rule.iptables_only for rule in chain.rules)]
    if not idle:
        return program
    jumps = [Jump(chain.name) for chain in idle]
    entries = tuple(entry for entry in program.entries if entry.table != "raw" or entry.rule.target not in jumps)
    return replace(program, chains=tuple(chain for chain in program.chains if chain not in idle), entries=entries)


def extract_rule_id(text: str) -> str:
    """Return the rule id in an nft rule's comment, such as ``nat.in.exclude.ports``."""
    _, _, comment = text.rpartition(' comment "')
    return base_rule_id(parse_rule_id(comment.removesuffix('"')))


def base_rule_id(rule_id: str) -> str:
    """Return the id of the program rule that an nftables rule was rendered from.

    Some program rules need a second nftables rule, whose id is the original id plus a suffix.
    """
    return str(RuleId(rule_id).base)


def chain_name(table: str, name: str) -> str:
    """Return the nftables name of a program chain, such as ``mangle_inbound`` or ``nat_istio_output``."""
    return f"{table}_{name.removeprefix('MESHNET_').lower()}"


def base_chain_header(
    table: TableName,
    hook: Hook,
    *,
    is_shared: bool = False,
    has_hosts: bool = False,
    zones_udp: bool = False,
    late: bool = False,
    early: bool = False,
) -> str:
    """Return the ``type … hook … priority …`` line that corresponds to a built-in iptables chain.

    mangle OUTPUT needs the ``route`` type, the only one that reroutes a packet when its mark changes.

    Priorities are written as numbers, because nft 1.0.6 rejects ``priority dstnat`` in an output chain.
    """
    if table == "nat":
        chain_type = "nat"
        priority = NAT_PRIORITIES[hook]
        if hook == "POSTROUTING":
            priority -= 1  # before any MASQUERADE
    else:
        chain_type = "route" if (table, hook) == ("mangle", "OUTPUT") else "filter"
        priority = PRIORITIES[table]
    if late:
        priority = LATE_PRIORITY
    elif early:
        priority -= 1
    elif (table, hook) == ("raw", "OUTPUT") and (has_hosts or zones_udp):
        priority = ZONE_PRIORITY
    elif is_shared or has_hosts:
        priority += (HOST_OFFSETS if has_hosts else SHARED_HOST_OFFSETS).get((table, hook), 0)
    return f"type {chain_type} hook {hook.lower()} priority {priority}; policy accept;"


class _TableRenderer:
    """Renders the chains of one table and collects the named sets they use, in order of first use."""

    def __init__(self, program: Program, traced: bool) -> None:
        """If ``traced`` is true, the rendered rules also log the packets that they match."""
        self._program = program
        self._traced = traced
        self.sets: dict[tuple[SetType, Ranges], NftSet] = {}
        self._set_names: set[str] = set()
        self._values: dict[tuple[SetType, int], tuple[str, Ranges]] = {}

    def render_chain(self, chain: SpecChain) -> Iterator[NftChain]:
        """Yield the nftables chains for one program chain.

        Negated owner matches need an extra chain, because nft's ``skuid !=`` misses packets that have no owner.
        For example, "return unless the uid is 1337" becomes "if the uid is 1337, go to ``NAME_2``, otherwise return".
        The new chain ``NAME_2`` holds the remaining rules.
        """
        name = chain_name(chain.table, chain.name)
        current_name = name
        texts = []
        part_number = 1
        for rule in self._applicable_rules(chain.rules):
            if _is_negated_owner_rule(rule):
                part_number += 1
                next_chain = f"{name}_{part_number}"
                texts += self._render_negated_owner(rule, next_chain)
                yield NftChain(current_name, base_declaration="", rules=tuple(texts))
                current_name = next_chain
                texts = []
            else:
                texts += self._render_rule(rule)
        yield NftChain(current_name, base_declaration="", rules=tuple(texts))

    def render_base_chain(self, table: TableName, hook: Hook, *, late: bool = False) -> NftChain | None:
        """Render the base chain for a table and hook, or return None if it would have no rules."""
        program = self._program
        hook_rules = [
            entry.rule for entry in program.entries if (entry.table, entry.hook, entry.late) == (table, hook, late)
        ]
        texts = [
            text
            for rule in self._applicable_rules(self._restrict_family(hook_rules))
            for text in self._render_rule(rule)
        ]
        if not texts:
            return None
        is_shared = any(rule.spec for rule in program.rules())
        zones_udp = any(isinstance(rule.target, Track) and rule.target.is_proxy_zone for rule in program.rules())
        # An address must be hidden before other programs' raw chains see it.
        early = (table, hook) == ("raw", "PREROUTING") and any(
            rule.id.is_within("raw.in.looped") and not rule.iptables_only for rule in program.rules()
        )
        header = base_chain_header(
            table, hook, is_shared=is_shared, has_hosts=program.has_hosts, zones_udp=zones_udp, late=late, early=early
        )
        suffix = "_late" if late else ""
        return NftChain(f"{table}_{hook.lower()}{suffix}", header, tuple(texts))

    def _applicable_rules(self, rules: Iterable[SpecRule]) -> Iterator[SpecRule]:
        """Yield the rules that apply to the program's IP families. Each interface wildcard gets a separate rule."""
        applicable = (rule for rule in rules if any(rule.applies_to(family) for family in self._program.families))
        return (part for rule in applicable if not rule.iptables_only for part in _split_interface_wildcards(rule))

    def _restrict_family(self, rules: Iterable[SpecRule]) -> Iterator[SpecRule]:
        """Restrict the rules of a single-stack program to its IP family. An inet table would otherwise match both."""
        families = self._program.families
        return (replace(rule, family=families[0]) if len(families) == 1 else rule for rule in rules)

    def _render_negated_owner(self, rule: SpecRule, next_chain: str) -> list[str]:
        """Render a rule such as "return unless the uid is 1337". ``next_chain`` holds the rules that follow it.

        Packets without a socket owner must return too, but ``skuid != 1337`` never matches them. The rule therefore
        becomes ``skuid 1337 goto NEXT_CHAIN``, followed by an unconditional ``return``. Likewise, a negated cgroup
        match would miss every socket whose cgroup has a shorter path.
        """
        family_match = self._family_match(rule)
        context = RuleContext(rule, self)
        texts = []
        for match in rule.matches:
            positive = replace(match, negated=False, **({"ownerless": False} if isinstance(match, Owner) else {}))
            texts += self._format_rule([*family_match, positive.to_nft(context)], f"goto {next_chain}", rule.id)
        texts += self._format_rule(family_match, rule.target.to_nft(context), rule.id + NO_OWNER_SUFFIX)
        if family_match:  # packets of the other IP family must still reach the following rules
            texts += self._format_rule([], f"goto {next_chain}", rule.id)
        return texts

    def _render_rule(self, rule: SpecRule) -> list[str]:
        """Return the nftables rules for one program rule, or an empty list if it can never match."""
        catch_all_matches = [match for match in rule.matches if _covers_all_addresses(match, rule.family)]
        if any(isinstance(match, Address) and match.negated for match in catch_all_matches):
            return []  # "not 0.0.0.0/0" matches nothing
        matches = sorted(
            (match for match in rule.matches if match not in catch_all_matches), key=lambda match: match.sort_order
        )
        context = RuleContext(rule, self)
        expressions = [*self._family_match(rule), *filter(None, (match.to_nft(context) for match in matches))]
        texts = self._format_rule(expressions, rule.target.to_nft(context), rule.id)
        if isinstance(rule.target, Tproxy):
            # If nothing is listening, nft continues with the next rule. Drop the packet there, to match iptables.
            # Without a listener, iptables' TPROXY drops the packet, but nft's continues with the next rule.
            # Connections would then bypass a sidecar that has not started yet.
            texts += self._format_rule(expressions, "drop", rule.id + NO_LISTENER_SUFFIX)
        return texts

    def _format_rule(self, expressions: list[str], target: str, rule_id: str) -> list[str]:
        """Return the text of a rule with its counter and comment, preceded by a logging rule if tracing is on."""
        comment = f'comment "{rule_comment(rule_id)}"'
        rule = " ".join([*expressions, "counter", target, comment])
        if not self._traced:
            return [rule]
        log_statement = f'log prefix "{rule_id[:MAX_LOG_PREFIX_LENGTH]}" snaplen {SNAPLEN} group {LOG_GROUP}'
        return [" ".join([*expressions, log_statement, comment]), rule]

    def _family_match(self, rule: SpecRule) -> list[str]:
        """Return the ``meta nfproto`` match that limits a rule to its IP family, or [] if none is needed.

        An address match such as ``ip daddr`` already implies the family.
        """
        is_implied = any(
            isinstance(match, Address | Admitted) and not _covers_all_addresses(match, rule.family)
            for match in rule.matches
        )
        return [] if rule.family is None or is_implied else [f"meta nfproto ipv{rule.family}"]

    def format_values(self, set_type: SetType, ranges: Ranges, origin: str) -> str:
        """Return a single range, or a reference to a set. Many rules may share a long list, so it is merged once."""
        key = (set_type, id(ranges))
        if key not in self._values:
            merged = merge_ranges(ranges)
            text = (
                format_range(set_type, *merged[0])
                if len(merged) == 1
                else f"@{self._ensure_set(set_type, merged, origin)}"
            )
            self._values[key] = (text, ranges)  # the reference keeps the id from being reused
        return self._values[key][0]

    def _ensure_set(self, set_type: SetType, ranges: Ranges, origin: str) -> str:
        """Return the name of the set that holds these ranges, creating the set on first use.

        A new set is named after ``origin``, the spec field that the values come from.
        """
        nft_set = self.sets.get((set_type, ranges))
        if nft_set is None:
            base_name = "".join(char if char.isalnum() else "_" for char in origin).strip("_")
            if not is_safe_name(base_name):  # it could be an nft keyword
                base_name += "_values"
            base_name += {"ipv4_addr": "_ipv4", "ipv6_addr": "_ipv6"}.get(set_type, "")
            if len(ranges) >= LONG_SET:
                base_name += f"_{crc32(repr(ranges).encode()):08x}"
            name = base_name
            number = 1
            while name in self._set_names:
                number += 1
                name = f"{base_name}_{number}"
            self._set_names.add(name)
            nft_set = self.sets[set_type, ranges] = NftSet(name, set_type, ranges)
        return nft_set.name


class RuleContext:
    """Information about the current rule, passed to ``Match.to_nft`` and ``Target.to_nft``."""

    def __init__(self, rule: SpecRule, renderer: _TableRenderer) -> None:
        self._rule = rule
        self._renderer = renderer
        self.family = rule.family
        self.matches = rule.matches
        self.protocol = next((match.name for match in rule.matches if isinstance(match, Protocol)), "")

    def format_comparison(self, field: str, set_type: SetType, ranges: Ranges, negated: bool) -> str:
        """Return a comparison such as ``tcp dport 80-90``. Several ranges use a named set: ``tcp dport @name``."""
        return f"{field} {nft_negation(negated)}{self._renderer.format_values(set_type, ranges, self._rule.origin)}"

    def chain_name(self, name: str) -> str:
        """Return the nftables name of a program chain in the same table as this rule."""
        return chain_name(self._rule.id.table, name)


def _covers_all_addresses(match: Match, family: Family | None) -> bool:
    """Return whether this is an address match for 0.0.0.0/0 or ::/0, negated or not."""
    return family is not None and isinstance(match, Address) and match.covers_all_addresses(family)


def _is_negated_owner_rule(rule: SpecRule) -> bool:
    """Return whether a rule has the form ``! --uid-owner 1337 -j RETURN``. So do gids, cgroups and a goto."""
    matches: tuple[Match, ...] = rule.matches
    target: Target = rule.target
    leaves_chain = isinstance(target, Return) or (isinstance(target, Jump) and target.goto)
    # ``ownerless`` means that packets without a socket owner match too, as they do with "! --uid-owner".
    if matches and all(isinstance(match, InCgroup) and match.negated for match in matches):
        return leaves_chain
    return leaves_chain and len(matches) == 1 and isinstance(matches[0], Owner) and matches[0].ownerless


def _split_interface_wildcards(rule: SpecRule) -> Iterator[SpecRule]:
    """Split a rule into one rule for its exact interface names and one per wildcard.

    nft before 1.0.3 does not allow wildcards in a set.
    """
    for index, match in enumerate(rule.matches):
        if isinstance(match, Interface) and not match.negated:
            exact_names, wildcards = match.split_wildcards()
            name_groups = [exact_names] if exact_names else []
            name_groups += [(wildcard,) for wildcard in wildcards]
            if len(name_groups) > 1:
                for names in name_groups:
                    matches = (*rule.matches[:index], replace(match, names=names), *rule.matches[index + 1 :])
                    yield from _split_interface_wildcards(replace(rule, matches=matches))
                return
    yield rule
