"""Choose the listener of one spec's proxy for each sender. The port tells the proxy which rules of all specs apply.

Senders that the same rules select are a group, and each group has a port, unless its traffic never reaches the proxy.
But any MAC address can have any IP address, so rules for devices of both kinds multiply the groups. If there are many,
the kernel therefore tells apart only what the proxy can't see, and groups that differ in their address share a port.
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
MAX_GROUPS = 128
"""Up to this many groups have a port each. It is the one that earlier releases gave them, whose proxy may still run."""


class SenderGroups:
    """The listeners of a ``Host``'s proxy. Ports in ``avoid`` are the last choice. Raises SpecError.

    ``trees`` lead each sender to its port, or to 0. A port is in ``groups`` if all its senders have the same rules, and
    otherwise in ``shared``. ``names`` says whom each port is for, in words that outlast a change.
    """

    def __init__(self, spec: HostSpec, tables: Sequence[SenderTable], avoid: Collection[int]) -> None:
        self.groups: dict[int, SenderGroup] = {}
        self.shared: dict[int, SharedPort] = {}
        self.trees: dict[Direction, SenderTree] = {}
        sides = [_find_listeners(spec, table) for table in tables]
        self._sides = {side.direction: side for side in sides}
        names = [side.name(listener) for side in sides for listener in side.listeners]
        self.names = dict(zip(assign_ports(spec, names, avoid), names, strict=True))
        ports = iter(self.names)
        for side in sides:
            self._add(side, {listener: next(ports) for listener in side.listeners})

    def _add(self, side: _Listeners, ports: dict[_Listener, int]) -> None:
        self.trees[side.direction] = side.tree(ports)
        for listener, port in ports.items():
            mask = side.listeners[listener]
            if listener.is_shared:
                self.shared[port] = SharedPort(port, side.rules, mask, side.selectors(mask, any_source=True))
            else:
                self.groups[port] = side.rules.group(port, mask, side.selectors(mask))

    def group_of(self, flow: Flow) -> SenderGroup | None:
        """Return the group of a flow's sender, or None if none of its traffic reaches the proxy."""
        side = self._sides[flow.direction]
        source = side.rules.source_class(flow.family, flow.source)
        if not side.rules.serves(leaf_of(side.masks, flow) & source.mask):
            return None
        port = leaf_of(self.trees[flow.direction], flow)
        return self.groups.get(port) or self.shared[port].group_of(source)

    @cached_property
    def examples(self) -> tuple[SenderGroup, ...]:
        """A group for each port, and further ones until every rule applies in one, and is reached if it can be."""
        examples = list(self.groups.values())
        # The rules of the examples so far, by whether this proxy answers their DNS.
        all_applying = {False: 0, True: 0}
        all_reached = {False: 0, True: 0}
        for shared in self.shared.values():
            table = shared.table
            has_example = False
            for source in table.sources:
                mask = shared.mask & source.mask
                if not table.serves(mask):
                    continue
                uses_names = name_server(table.specs, mask) is table.own
                reached = sum(spec.reached(mask) for spec in table.specs)
                shows_more = mask & ~all_applying[uses_names] or reached & ~all_reached[uses_names]
                if (shows_more or not has_example) and (group := shared.group_of(source)):
                    all_applying[uses_names] |= mask
                    all_reached[uses_names] |= reached
                    examples.append(group)
                    has_example = True
        return tuple(examples)


def _find_listeners(spec: HostSpec, table: SenderTable) -> _Listeners:
    try:
        sharing = _Listeners(spec, table, len(port_range(spec)), shares_ports=True)
    except _TooMany:
        raise too_few_ports(spec) from None
    if any(listener.is_shared for listener in sharing.listeners):
        with suppress(_TooMany):
            return _Listeners(spec, table, MAX_GROUPS, shares_ports=False)
    return sharing


class _TooMany(Exception):
    """There are more listeners than their limit."""


class _Listener(NamedTuple):
    """Senders share a listener if the same ``rules`` can decide for them.

    ``is_shared``: some of those rules apply only to some of the senders' addresses.
    """

    rules: int
    is_shared: bool


class _Listeners:
    """The listeners for one direction. ``listeners`` has the rules that all senders of each have in common.

    ``masks`` leads each sender to the rules that accept it in the fields that the kernel tests. Raises _TooMany.
    """

    def __init__(self, spec: HostSpec, table: SenderTable, limit: int, *, shares_ports: bool) -> None:
        self.direction = table.everyone.direction
        self.rules = _proxy_rules(spec, table)
        self.listeners: dict[_Listener, int] = {}
        self._limit = limit
        self._fields = KERNEL_FIELDS if shares_ports else SENDER_FIELDS
        self._shares_ports = shares_ports
        self._table = table
        self._by_mask: dict[int, _Listener | None] = {}
        self._any_source = table.fields["sources"].unlisted
        self._only_source = table.where(lambda row: replace(row.selectors[0], sources=None) == table.everyone)
        self._relevant = table.where(lambda row: row.spec == spec.name or not row.is_trailing)
        self.masks = table.tree(self._note, self._fields)
        in_rule_order = sorted(self.listeners, key=lambda listener: [*rows_of(listener.rules), len(table.rows)])
        self.listeners = {listener: self.listeners[listener] for listener in in_rule_order}

    def tree(self, ports: dict[_Listener, int]) -> SenderTree:
        def port_of(mask: int) -> int:
            listener = self._by_mask[mask]
            return ports[listener] if listener else 0

        return self._table.tree(port_of, self._fields)

    def _note(self, mask: int) -> int:
        """Find the listener for a leaf of ``masks``, and return that leaf."""
        if mask not in self._by_mask:
            self._by_mask[mask] = self._add(mask & self._relevant)
        if len(self.listeners) > self._limit:
            raise _TooMany
        return mask

    def _add(self, mask: int) -> _Listener | None:
        """Add the listener for the senders of one leaf of ``masks``. Return it, or None if they need none."""
        deciding = set()
        common = mask
        for served in self._served_masks(mask):
            deciding.add(served & ~self._hidden(served))
            common &= served
            if len(deciding) > 1:
                break
        if not deciding:
            return None
        if len(deciding) == 1:
            listener = _Listener(deciding.pop(), is_shared=False)
        else:
            listener = _Listener(mask & ~self._hidden(mask & self._any_source), is_shared=True)
            common = mask
        self.listeners[listener] = self.listeners.get(listener, common) & common
        return listener

    def _served_masks(self, mask: int) -> Iterator[int]:
        """Yield the rules for each source address with which such a sender can reach the proxy."""
        masks = (mask & source.mask for source in self.rules.sources) if self._shares_ports else (mask,)
        return filter(self.rules.serves, masks)

    def _hidden(self, mask: int) -> int:
        return sum(spec.hidden(mask) for spec in self.rules.specs)

    def name(self, listener: _Listener) -> str:
        """Return the text whose checksum is the listener's port."""
        mask = self.listeners[listener]
        if listener.is_shared:
            return f"by source: {self._name(mask & ~self._only_source, any_source=True)}"
        return self._name(mask)

    def _name(self, mask: int, *, any_source: bool = False) -> str:
        """Return the ``from`` keys that tell these senders from others. Another spec's key for all of them doesn't."""
        own = mask & self.rules.own.all
        keys = {row.key for row in self._rows(own)}
        if mask != own:
            senders = self.selectors(own, any_source=any_source)
            keys.update(row.key for row in self._rows(mask & ~own) if not _includes(row.selectors, senders))
        return " ".join(sorted(map(repr, keys - {EVERYONE})))

    def selectors(self, mask: int, *, any_source: bool = False) -> tuple[Selector, ...]:
        """Return the senders that all of these rules select."""
        senders = [self._table.everyone]
        rows = self._rows(mask & ~self._only_source if any_source else mask)
        for selectors in {row.key: row.selectors for row in rows}.values():
            if any_source:
                selectors = [replace(selector, sources=None) for selector in selectors]
            parts = (common_senders(sender, selector) for sender in senders for selector in selectors)
            senders = list(filter(None, parts))
        return tuple(senders)

    def _rows(self, mask: int) -> list[Row]:
        return [self._table.rows[index] for index in rows_of(mask)]


def _includes(selectors: Sequence[Selector], senders: Sequence[Selector]) -> bool:
    return all(any(common_senders(sender, selector) == sender for selector in selectors) for sender in senders)


def _proxy_rules(spec: HostSpec, table: SenderTable) -> ProxyRules:
    rules = tuple(row.rule if row.spec == spec.name else _with_spec(row.rule, row.spec) for row in table.rows)
    field = table.fields["sources"]
    listed = (SourceClass(value_class.selector.sources, value_class.mask) for value_class in field.classes)
    sources = (SourceClass(None, field.unlisted), *listed)
    return ProxyRules(rules, tuple(table.specs.values()), table.specs[spec.name], sources)


def _with_spec(rule: NameRule, spec: str) -> NameRule:
    fallbacks = tuple(qualified(name, spec) for name in rule.fallbacks)
    return replace(rule, spec=spec, via=qualified(rule.via, spec), fallbacks=fallbacks)
