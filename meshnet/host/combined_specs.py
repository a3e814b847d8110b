"""The input of the warnings before an apply: all specs, their intent, and the host's addresses and listeners."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from functools import cached_property

from meshnet.core.compiler.intent.interception import all_captures
from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.compiler.pipeline import compile_policy, resolve, translate
from meshnet.core.kernel import links
from meshnet.core.kernel.netlink.attached import read_attached
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress
from meshnet.core.kernel.netlink.sockets import listening_sockets, read_listeners
from meshnet.core.model.attached import AttachedNetwork
from meshnet.core.model.captures import Addresses, Capture, CaptureList
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.session import Session


class CombinedSpecs:
    """All specs of a namespace, with the host's addresses and listeners, for the warnings before an apply.

    ``interception`` is the resolved Interception, if there is one, and ``families`` are its families.
    """

    def __init__(self, session: Session, specs: tuple[AnySpec, ...], new: tuple[AnySpec, ...]) -> None:
        self.session = session
        self.namespace = session.namespace
        self.specs = specs
        self.new = new
        self.facts = session.facts_of(specs)
        self.intent = translate(specs, self.facts)
        self.policy = compile_policy(specs, self.facts)
        self.hosts = {spec.name: spec for spec in specs if isinstance(spec, HostSpec)}
        self.interception: Spec | None = None
        self.families: tuple[Family, ...] = ()
        for spec in requirements.interceptions(specs):
            self.interception, self.families = resolve(spec, self.facts)

    @cached_property
    def lists(self) -> tuple[CaptureList, ...]:
        """The captures of every spec, with an Interception's inbound ones."""
        hosts = tuple(captures for captures in self.intent.captures if captures.name in self.hosts)
        return (*hosts, all_captures(self.interception, self.families)) if self.interception else hosts

    def captures(self, *, only_new: bool = False) -> Iterator[tuple[CaptureList, Capture]]:
        names = {spec.name for spec in self.new}
        lists = (captures for captures in self.lists if captures.name in names or not only_new)
        return ((captures, capture) for captures in lists for capture in captures.captures)

    def as_new(self) -> CombinedSpecs:
        """Return a copy in which every spec counts as new, so that a check covers them all."""
        combined = copy.copy(self)
        combined.new = self.specs
        return combined

    @property
    def new_hosts(self) -> list[HostSpec]:
        return [spec for spec in self.new if isinstance(spec, HostSpec)]

    @property
    def new_interception(self) -> Spec | None:
        return self.interception if requirements.interceptions(self.new) else None

    def predict(self, flow: Flow) -> Prediction:
        return predict_intent(self.intent, flow)

    @cached_property
    def addresses(self) -> list[InterfaceAddress]:
        """The addresses that other hosts can reach."""
        return [address for address in links.addresses(self.namespace) if address.is_reachable]

    @cached_property
    def attached(self) -> tuple[AttachedNetwork, ...]:
        return read_attached() if self.facts.attached is None else self.facts.attached

    @cached_property
    def own(self) -> Addresses:
        addresses = links.addresses(self.namespace)
        return Addresses.of(Cidr(address.family, address.number, ADDRESS_BITS[address.family]) for address in addresses)

    @cached_property
    def listeners(self) -> set[ListeningSocket]:
        return set(read_listeners(self.namespace).values())

    @cached_property
    def owned_listeners(self) -> tuple[ListeningSocket, ...]:
        """Slower than ``listeners``, because it searches for their processes."""
        return listening_sockets(self.namespace)


Situation = CombinedSpecs  # deprecated
