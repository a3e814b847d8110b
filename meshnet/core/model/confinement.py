"""Find the interfaces to which ``to.interfaces`` limits what the proxy sends for a sender.

A spec confines traffic with rules that have interfaces, and a later one that closes the other routes::

    - {to: {cidrs: [192.0.2.53]}, action: direct}    # exempts this address, so nothing confines it
    - {action: proxy}                                # is passed over, wherever it stands
    - {to: {interfaces: [wg0]}, action: direct}      # binds the traffic to wg0
    - {action: reject}                               # closes the other routes

The same rules confine the way to a *helper*, which is a resolver or an upstream that the proxy uses for the sender.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from meshnet.core.model.name_policy import Address, NameRule, Rules, SenderGroup
from meshnet.core.model.names import matches_interface
from meshnet.core.model.ports import Transport


class _Socket(NamedTuple):
    """Where one of the proxy's sockets leads."""

    address: Address
    transport: Transport
    port: int


class _Fit(NamedTuple):
    """A rule that matches a socket's ``address``, or else lists the sender's name. It may match the ``port`` too."""

    rule: NameRule
    address: bool
    port: bool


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
        socket = _Socket(address, transport, port)
        limit = self._limit_to_helper if self.is_indirect else self._limit_to_destination
        return [bound for rules in self.specs if (bound := limit(rules, socket))]

    def _fitting(self, rules: Rules, socket: _Socket) -> Iterator[_Fit]:
        is_remote = socket.address.place == "remote"
        for rule in rules:
            has_address = rule.takes_address(socket.address)
            if is_remote and rule in self.confining:
                yield _Fit(rule, address=True, port=True)
            elif has_address or (is_remote and rule in self.listing):
                yield _Fit(rule, address=has_address, port=rule.takes_port(socket.transport, socket.port))

    def _limit_to_destination(self, rules: Rules, socket: _Socket) -> Rules:
        """Return the rules that bind a direct connection.

        A rule for an upstream or another program closes the other routes too, unless an earlier ``proxy`` hides it.
        """
        bound: Rules = ()
        is_relayed = False
        for rule in (fit.rule for fit in self._fitting(rules, socket) if fit.port):
            if rule.interfaces:
                bound += (rule,)
            elif rule.action == "direct":
                return ()
            elif rule.action == "proxy" and not rule.via:
                is_relayed = True
            elif bound and (rule.action == "reject" or not is_relayed):
                return bound
        return ()

    def _limit_to_helper(self, rules: Rules, socket: _Socket) -> Rules:
        """Return the rules that bind the way to a helper.

        A rule binds it whatever its ports are, or a client that may use only port 443 on wg0 could look no name up.
        Only a rule for the helper's own address exempts it.
        """
        bound: Rules = ()
        is_name_exempt = False  # later rules for the name then never match
        for fit in self._fitting(rules, socket):
            rule = fit.rule
            if is_name_exempt and not fit.address:
                continue
            if rule.interfaces:
                bound += (rule,)
            elif fit.port and rule.action == "direct":
                if fit.address:
                    return ()
                is_name_exempt = rule.takes_every_port
            elif fit.port and rule.action == "reject" and self._closes(fit, bound):
                return _narrowest(bound, socket)
        return ()

    def _closes(self, rejection: _Fit, bound: Rules) -> bool:
        """Return whether a rejection closes the other routes. One for the name does so only after one that binds it."""
        if rejection.address:
            return bool(bound)
        return any(rule in self.listing for rule in bound)


def _narrowest(bound: Rules, socket: _Socket) -> Rules:
    """Return the rules for exactly this socket, if there are any. One for a name or other ports doesn't widen them."""
    address, transport, port = socket
    exact = tuple(rule for rule in bound if rule.takes_address(address) and rule.takes_port(transport, port))
    return exact or bound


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
