"""Choose the listener of one spec's proxy for each sender. The port tells the proxy which rules of all specs apply.

The proxy can't see a client's MAC address, interface or user, so the kernel redirects each kind of sender to a port of
its own. For example:

    row 0   from: {macs: [TV]}         to: {domains: [ads.example]}   action: reject
    row 1   from: {cidrs: [LAPTOP]}    to: {domains: [work.example]}  action: reject
    row 2   from: {interfaces: [lan0]}                                action: proxy

A set of rules is a *mask*, in which bit N stands for row N. Senders on lan0 with the same mask are a *group*:

    sender                               mask    a port for each group   shared ports
    any other                            0b100   A                       A
    LAPTOP's IP address                  0b110   B                       A
    TV's MAC address                     0b101   C                       B
    TV's MAC and LAPTOP's IP address     0b111   D                       B

Any MAC address can have any IP address, so rules for both multiply the groups. Above MAX_GROUPS, the groups that differ
only in their IP address therefore share a port, and the proxy tells them apart by the client's address. A group whose
traffic never reaches the proxy gets no port.

``SenderTable`` computes the masks, ``_Listeners`` decides which senders go together, and ``SenderGroups`` numbers them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple

from meshnet.core.compiler.intent.listener_ports import assign_ports, port_range, too_few_ports
from meshnet.core.compiler.intent.sender_overlap import common_senders
from meshnet.core.compiler.intent.sender_table import EVERYONE as EVERYONE
from meshnet.core.compiler.intent.sender_table import Key as Key
from meshnet.core.compiler.intent.sender_table import Row, SenderTable
from meshnet.core.compiler.intent.sender_table import Selectors as Selectors
from meshnet.core.compiler.intent.sender_table import SpecPolicy as SpecPolicy
from meshnet.core.compiler.meaning import leaf_of
from meshnet.core.model.captures import Direction, Selector, SenderTree
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import NameRule, SenderGroup, qualified
from meshnet.core.model.rule_table import ProxyRules, SharedPort, SourceClass, name_server, rows_of
from meshnet.core.model.sender_tree import SENDER_FIELDS
from meshnet.core.model.value import replace

KERNEL_FIELDS = tuple(field for field in SENDER_FIELDS if field != "sources")
"""The fields of a sender that only the kernel can see."""

MAX_GROUPS = 128
"""Up to this many groups have a port each. Earlier releases gave them the same ports, and their proxy may still run."""

NO_PORT = 0


class SenderGroups:
    """The listeners of a ``Host``'s proxy. Ports in ``avoid`` are the last choice. Raises SpecError.

    ``trees``: for each direction, the tests that lead a sender to its port, or to NO_PORT.
    ``groups``: the ports whose senders all have the same rules.
    ``shared``: the ports on which the rules also depend on the client's address.
    ``names``: whom each port is for, in words that outlast a change of the spec.
    """

    def __init__(self, spec: HostSpec, tables: Sequence[SenderTable], avoid: Collection[int]) -> None:
        self.groups: dict[int, SenderGroup] = {}
        self.shared: dict[int, SharedPort] = {}
        self.trees: dict[Direction, SenderTree] = {}
        directions = [_find_listeners(spec, table) for table in tables]
        self._by_direction = {listeners.direction: listeners for listeners in directions}
        names = [listeners.name(listener) for listeners in directions for listener in listeners.common_rules]
        ports = assign_ports(spec, names, avoid)
        self.names = dict(zip(ports, names, strict=True))
        unused_ports = iter(self.names)
        for listeners in directions:
            self._add(listeners, {listener: next(unused_ports) for listener in listeners.common_rules})

    def _add(self, listeners: _Listeners, ports: dict[_Listener, int]) -> None:
        self.trees[listeners.direction] = listeners.port_tree(ports)
        for listener, port in ports.items():
            mask = listeners.common_rules[listener]
            if listener.is_shared:
                senders = listeners.selectors(mask, any_source=True)
                self.shared[port] = SharedPort(port, listeners.rules, mask, senders)
            else:
                senders = listeners.selectors(mask)
                self.groups[port] = listeners.rules.group(port, mask, senders)

    def group_of(self, flow: Flow) -> SenderGroup | None:
        """Return the group of a flow's sender, or None if none of its traffic reaches the proxy."""
        listeners = self._by_direction[flow.direction]
        source = listeners.rules.source_class(flow.family, flow.source)
        mask = leaf_of(listeners.mask_tree, flow) & source.mask
        if not listeners.rules.serves(mask):
            return None
        port = leaf_of(self.trees[flow.direction], flow)
        return self.groups.get(port) or self.shared[port].group_of(source)

    @cached_property
    def examples(self) -> tuple[SenderGroup, ...]:
        """A few groups that stand for all: at least one for each port, and enough to cover every rule."""
        examples = list(self.groups.values())
        # A rule acts differently if this proxy also answers the sender's DNS, so both cases need their examples.
        coverage_with_dns = _Coverage()
        coverage_without_dns = _Coverage()
        for shared in self.shared.values():
            table = shared.table
            has_example = False
            for source in table.sources:
                mask = shared.mask & source.mask
                if not table.serves(mask):
                    continue
                answers_dns = name_server(table.specs, mask) is table.own
                coverage = coverage_with_dns if answers_dns else coverage_without_dns
                reached = sum(spec.reached(mask) for spec in table.specs)
                if has_example and coverage.includes(applying=mask, reached=reached):
                    continue
                if group := shared.group_of(source):
                    coverage.add(applying=mask, reached=reached)
                    examples.append(group)
                    has_example = True
        return tuple(examples)


class _Coverage:
    """The rules that apply to some example's sender, and those among them that no earlier rule makes unreachable."""

    def __init__(self) -> None:
        self._applying = 0
        self._reached = 0

    def includes(self, *, applying: int, reached: int) -> bool:
        return not (applying & ~self._applying or reached & ~self._reached)

    def add(self, *, applying: int, reached: int) -> None:
        self._applying |= applying
        self._reached |= reached


def _find_listeners(spec: HostSpec, table: SenderTable) -> _Listeners:
    """Return a listener for each group, or shared ones if there are too many groups. Raises SpecError."""
    try:
        with_sharing = _Listeners(spec, table, limit=len(port_range(spec)), shares_ports=True)
    except _TooMany:
        raise too_few_ports(spec) from None
    if any(listener.is_shared for listener in with_sharing.common_rules):
        with suppress(_TooMany):
            return _Listeners(spec, table, limit=MAX_GROUPS, shares_ports=False)
    return with_sharing


class _TooMany(Exception):
    """There are more listeners than their limit."""


class _Listener(NamedTuple):
    """Identifies a listener. Senders use the same one if the same rules can decide for them.

    ``deciding_rules``: their mask, without the rules that an earlier one hides.
    ``is_shared``: some of those rules apply only to some of the senders' IP addresses.
    """

    deciding_rules: int
    is_shared: bool


class _Listeners:
    """The listeners for one direction. Raises _TooMany if there are more than ``limit``.

    ``common_rules``: each listener, with the mask of the rules that all its senders have.
    ``mask_tree``: the tests that lead a sender to its mask. With ``shares_ports``, they ignore its IP address.
    """

    def __init__(self, spec: HostSpec, table: SenderTable, *, limit: int, shares_ports: bool) -> None:
        self.direction = table.everyone.direction
        self.rules = _proxy_rules(spec, table)
        self.common_rules: dict[_Listener, int] = {}
        self._limit = limit
        self._tested_fields = KERNEL_FIELDS if shares_ports else SENDER_FIELDS
        self._shares_ports = shares_ports
        self._table = table
        self._listener_by_mask: dict[int, _Listener | None] = {}
        self._rules_for_any_source = table.fields["sources"].unlisted
        self._rules_only_by_source = table.where(self._selects_only_by_source)
        # Another spec's last exemptions change nothing, so they must not split a group.
        self._relevant_rules = table.where(lambda row: row.spec == spec.name or not row.is_trailing)
        # Building the tree visits every mask that a sender can have, which fills in ``common_rules``.
        self.mask_tree = table.tree(self._visit_mask, self._tested_fields)
        in_rule_order = sorted(self.common_rules, key=self._rule_order)
        self.common_rules = {listener: self.common_rules[listener] for listener in in_rule_order}

    def _selects_only_by_source(self, row: Row) -> bool:
        return replace(row.selectors[0], sources=None) == self._table.everyone

    def _rule_order(self, listener: _Listener) -> list[int]:
        """Return a sort key: by the first rule, then the second. Rows 0 and 1 come before row 0 alone."""
        after_last_row = len(self._table.rows)
        return [*rows_of(listener.deciding_rules), after_last_row]

    def port_tree(self, ports: dict[_Listener, int]) -> SenderTree:
        """Return the tests that lead a sender to its port, or to NO_PORT."""

        def port_of(mask: int) -> int:
            listener = self._listener_by_mask[mask]
            return ports[listener] if listener else NO_PORT

        return self._table.tree(port_of, self._tested_fields)

    def _visit_mask(self, mask: int) -> int:
        """Give the senders with this mask a listener, and return the mask as the leaf for ``mask_tree``."""
        if mask not in self._listener_by_mask:
            self._listener_by_mask[mask] = self._add_listener(mask & self._relevant_rules)
        if len(self.common_rules) > self._limit:
            raise _TooMany
        return mask

    def _add_listener(self, mask: int) -> _Listener | None:
        """Add the listener for the senders with this mask. Return it, or None if they never reach the proxy."""
        deciding_masks = set()
        common = mask
        for served in self._served_masks(mask):
            deciding_masks.add(served & ~self._hidden_rules(served))
            common &= served
            if len(deciding_masks) > 1:
                break
        if not deciding_masks:
            return None
        if len(deciding_masks) == 1:
            listener = _Listener(deciding_rules=deciding_masks.pop(), is_shared=False)
        else:
            # Only a rule for all IP addresses hides a later one from every sender on this port.
            hidden = self._hidden_rules(mask & self._rules_for_any_source)
            listener = _Listener(deciding_rules=mask & ~hidden, is_shared=True)
            common = mask
        common_so_far = self.common_rules.get(listener, common)
        self.common_rules[listener] = common_so_far & common
        return listener

    def _served_masks(self, mask: int) -> Iterator[int]:
        """Yield the mask for each class of IP addresses from which these senders can reach the proxy."""
        if not self._shares_ports:  # the mask already depends on the address
            return filter(self.rules.serves, [mask])
        return filter(self.rules.serves, (mask & source.mask for source in self.rules.sources))

    def _hidden_rules(self, mask: int) -> int:
        """Return the rules of a mask that can't decide anything, because an earlier rule matches all that they do."""
        return sum(spec.hidden(mask) for spec in self.rules.specs)

    def name(self, listener: _Listener) -> str:
        """Return the text whose checksum is the listener's port."""
        mask = self.common_rules[listener]
        if not listener.is_shared:
            return self._describe_senders(mask)
        senders = self._describe_senders(mask & ~self._rules_only_by_source, any_source=True)
        return f"by source: {senders}"

    def _describe_senders(self, mask: int, *, any_source: bool = False) -> str:
        """Return the ``from`` keys that tell these senders from others.

        Another spec's key is left out if it selects all of them, so that adding that spec doesn't move their port.
        """
        own_rules = mask & self.rules.own.all
        other_rules = mask & ~own_rules
        keys = {row.key for row in self._rows(own_rules)}
        if other_rules:
            senders = self.selectors(own_rules, any_source=any_source)
            keys.update(row.key for row in self._rows(other_rules) if not _includes(row.selectors, senders))
        return " ".join(sorted(map(repr, keys - {EVERYONE})))

    def selectors(self, mask: int, *, any_source: bool = False) -> tuple[Selector, ...]:
        """Return the senders that all of these rules select. With ``any_source``, ignore the rules' IP addresses."""
        if any_source:
            mask &= ~self._rules_only_by_source
        selectors_by_key = {row.key: row.selectors for row in self._rows(mask)}
        senders = [self._table.everyone]
        for selectors in selectors_by_key.values():
            if any_source:
                selectors = [replace(selector, sources=None) for selector in selectors]
            overlaps = (common_senders(sender, selector) for sender in senders for selector in selectors)
            senders = [overlap for overlap in overlaps if overlap]
        return tuple(senders)

    def _rows(self, mask: int) -> list[Row]:
        return [self._table.rows[index] for index in rows_of(mask)]


def _includes(selectors: Sequence[Selector], senders: Sequence[Selector]) -> bool:
    """Return whether each of the senders lies wholly within one of the selectors."""
    return all(any(common_senders(sender, selector) == sender for selector in selectors) for sender in senders)


def _proxy_rules(spec: HostSpec, table: SenderTable) -> ProxyRules:
    """Return the table as the proxy of ``spec`` needs it."""
    rules = tuple(row.rule if row.spec == spec.name else _with_spec(row.rule, row.spec) for row in table.rows)
    field = table.fields["sources"]
    unlisted = SourceClass(addresses=None, mask=field.unlisted)
    listed = [SourceClass(addresses=entry.selector.sources, mask=entry.mask) for entry in field.classes]
    specs = tuple(table.specs.values())
    return ProxyRules(rules=rules, specs=specs, own=table.specs[spec.name], sources=(unlisted, *listed))


def _with_spec(rule: NameRule, spec: str) -> NameRule:
    """Return another spec's rule with that spec's name, which also qualifies the names of its upstreams."""
    fallbacks = tuple(qualified(name, spec) for name in rule.fallbacks)
    return replace(rule, spec=spec, via=qualified(rule.via, spec), fallbacks=fallbacks)
