"""Find the interfaces to which ``to.interfaces`` limits what the proxy sends for a sender."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.core.model.name_policy import Address, Rules, SenderGroup
from meshnet.core.model.names import matches_interface
from meshnet.core.model.ports import Transport


class Confinement(NamedTuple):
    """The rules that limit which interfaces the proxy may use for a sender.

    ``specs`` have rules with interfaces, and ``listing`` are those of their rules that list the sender's name.

    ``is_indirect``: the socket leads to a resolver or an upstream, and not to the destination that the rules describe.
    ``confining`` is that of a ``Decision``. These rules hold for any remote address and port.
    """

    specs: tuple[Rules, ...]
    listing: Rules
    is_indirect: bool
    confining: Rules = ()

    def limits(self, address: Address, transport: Transport, port: int) -> list[Rules]:
        """Return, for each spec that confines this traffic, the rules of which one must have its interface."""
        return [bound for rules in self.specs if (bound := self._limit(rules, address, transport, port))]

    def _limit(self, rules: Rules, address: Address, transport: Transport, port: int) -> Rules:
        """A ``proxy`` rule doesn't end the search, so the proxy is confined wherever that rule stands."""
        bound: Rules = ()
        is_proxied = self.is_indirect
        listing = self.listing
        for rule in rules:
            is_confining = rule in self.confining and address.place == "remote"
            is_for_address = is_confining or rule.takes_address(address)
            is_for_port = is_confining or rule.takes_port(transport, port)
            if not (is_for_address or (rule in listing and address.place == "remote")):
                continue
            if rule.interfaces:
                bound += (rule,) if is_for_port or self.is_indirect else ()
            elif not is_for_port:
                continue
            elif rule.action == "direct":
                if is_for_address or not self.is_indirect:
                    return ()
                if rule.takes_every_port:  # later rules for the name never match, so they confine nothing
                    listing = ()
            elif rule.action == "proxy" and not rule.via:
                is_proxied = True
            elif self.is_indirect and not is_for_address and not any(other in self.listing for other in bound):
                continue  # only a rule that lists the name can exempt it, so this rule confines nothing
            elif bound and (rule.action == "reject" or not is_proxied):
                # A rule for a name or for other ports doesn't widen the way to an address that has rules of its own.
                exact = tuple(
                    other for other in bound if other.takes_address(address) and other.takes_port(transport, port)
                )
                return exact if exact and self.is_indirect else bound
        return ()


def confinement(
    sender: SenderGroup, name: str | None, *, is_indirect: bool, confining: Rules = ()
) -> Confinement | None:
    """Return what confines the sender's traffic for a name or for an address, or None if no rule has interfaces."""
    specs = sender.specs_with_interfaces
    if not specs:
        return None
    name_rules = sender.listing(name) if name else ()
    listing = (rule for rule in name_rules if any(rule in rules for rules in specs))
    return Confinement(specs, tuple(listing), is_indirect, confining)


has_interface = matches_interface  # deprecated
