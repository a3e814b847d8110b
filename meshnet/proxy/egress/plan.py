"""Everything that a worker needs to know about the policy. The supervisor sends a new plan when something changes."""

from __future__ import annotations

import mmap
import pickle
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import accumulate, pairwise

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.core.model.rule_table import SharedPort
from meshnet.proxy.original_destination import Endpoint

SUSPEND_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class EgressPlan:
    """The policy that the supervisor sends to its workers.

    ``groups`` and ``shared`` are by port. ``shared_examples`` has groups of the shared ports with all their rules.
    ``upstreams`` has the reason instead of an upstream that can't be used.

    ``revision`` changes with the rules, but not with the content of their lists.
    ``selects_by_source``: some rule has ``from.cidrs``, so a client may have other rules in its other family.
    ``resolvers`` has ``names.resolver`` for each upstream, and this spec's own for the empty name.
    """

    groups: Mapping[int, SenderGroup]
    upstreams: Mapping[str, ProxyAddress | str]
    synthetic: tuple[Cidr, Cidr]
    revision: str = ""
    selects_by_source: bool = False
    resolvers: Mapping[str, Endpoint] = field(default_factory=dict)
    shared: Mapping[int, SharedPort] = field(default_factory=dict)
    shared_examples: tuple[SenderGroup, ...] = ()
    suspended_until: dict[int, float] = field(default_factory=dict)

    def suspend(self, port: int) -> None:
        """Serve nobody on a port until the next plan, or for a while if the change fails and none comes."""
        self.suspended_until[port] = time.monotonic() + SUSPEND_SECONDS

    def group_of(self, port: int, client: str) -> SenderGroup | None:
        """Return the group of the client with this address on one of the proxy's ports, or None if it has no rules."""
        if port in self.suspended_until and time.monotonic() < self.suspended_until[port]:
            return None
        shared = self.shared.get(port)
        if shared is None:
            return self.groups.get(port)
        return shared.group_of_client(client)

    def examples(self) -> tuple[SenderGroup, ...]:
        """Return groups that together have every rule."""
        return (*self.groups.values(), *self.shared_examples)

    def pack(self) -> bytes:
        """Return the content of a file for ``map``: the sizes of its parts, the plan, and then each list of domains."""
        lists: list[pickle.PickleBuffer] = []
        data = pickle.dumps(self, protocol=5, buffer_callback=lists.append)
        parts = [memoryview(data), *(domains.raw() for domains in lists)]
        return b"".join((" ".join(str(len(part)) for part in parts).encode(), b"\n", *parts))

    @staticmethod
    def map(fd: int) -> EgressPlan:
        """Return the plan in a file. Its lists stay there, so all workers share them."""
        file = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
        sizes = file.readline()
        offsets = accumulate(map(int, sizes.split()), initial=len(sizes))
        data, *lists = (memoryview(file)[start:end] for start, end in pairwise(offsets))
        plan: EgressPlan = pickle.loads(data, buffers=lists)  # noqa: S301 (the supervisor's)
        return plan


Plan = EgressPlan  # deprecated
