"""The spec of a shared machine (``kind: Host``), as it was written. Nothing happens unless a rule asks for it.

An empty tuple is a key that was left out. Attribute names are the YAML keys in snake case, and ``from`` is ``senders``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from meshnet.core.model.captures import Action, Addresses
from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.own_proxy import Names, UnwrapEntry, Upstream
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import IdRange, Routing, Spec, SpecSource, Transports
from meshnet.core.model.value import replace, value

if TYPE_CHECKING:
    from meshnet.core.model.packed_domains import PackedDomains

Keyword = Literal["any", "host", "link", "private", "attached"]
Ids = tuple[IdRange | str, ...]
"""Users or groups, by id or by name. The name ``*`` stands for all."""


@value
class HostProxy:
    """How to recognise the proxy's own traffic: by any one of these. It can also connect in its client's name."""

    marks: tuple[int, ...] = ()
    users: Ids = ()
    groups: Ids = ()
    cgroups: tuple[str, ...] = ()
    original_source: bool = False
    original_port: bool = False
    ports: PortRange | None = None


@value
class Senders:
    """The ``from`` section of a rule.

    ``interfaces``, ``cidrs``, ``macs`` and ``containers`` select arriving traffic, and the others local traffic.
    """

    interfaces: tuple[str, ...] = ()
    cidrs: tuple[Cidr | Literal["any", "private", "attached"], ...] = ()
    macs: tuple[str, ...] = ()
    users: Ids = ()
    groups: Ids = ()
    cgroups: tuple[str, ...] = ()
    containers: tuple[str, ...] = ()

    @property
    def names_arriving(self) -> bool:
        return bool(self.interfaces or self.cidrs or self.macs or self.containers)

    @property
    def names_local(self) -> bool:
        return bool(self.users or self.groups or self.cgroups)


EMPTY_MARKER = "# meshnet: empty"
"""The line that tells a list which was emptied on purpose from a failed download."""

Omission = Literal["subdomains", "parents"]


@value
class ListFile:
    """A file of CIDRs or domains, with its content. ``path`` is as in the spec, and ``count`` is the number of entries.

    ``is_meant_empty``: it has no entries, and says that this is on purpose.
    ``any_families``: those for which it has 0.0.0.0/0 or ::/0. These mean ``any``, so ``addresses`` leaves them out.
    ``domains`` is None in a file of CIDRs. ``subdomains`` is as in the spec, and None if it is not set.
    ``notes`` name the entries that were left out. ``omission``: the names that the list seems to mean, but lacks.
    ``stamp``: the state in which the file of a long list was read. While it holds, the file isn't read again.
    ``is_mixed``: the file is a rule set that also has entries of the other kind.
    """

    path: str
    addresses: Addresses = Addresses()
    count: int = 0
    is_meant_empty: bool = False
    any_families: tuple[Family, ...] = ()
    domains: PackedDomains | None = None
    subdomains: bool | None = None
    notes: tuple[str, ...] = ()
    omission: Omission | None = None
    stamp: str = ""
    is_mixed: bool = False

    @property
    def of_domains(self) -> bool:
        return self.domains is not None

    @property
    def key(self) -> tuple[str, bool]:
        """Identifies the content. One rule set can supply both a list of domains and a list of CIDRs."""
        return self.path, self.of_domains

    def with_content(self, content: ListFile) -> ListFile:
        """Return this use of a file, with the entries of ``content``."""
        domains = content.domains and content.domains.with_subdomains(bool(self.subdomains))
        return replace(content, path=self.path, subdomains=self.subdomains, domains=domains)

    @property
    def looks_failed(self) -> bool:
        """Whether it has no entries, and doesn't say that this is meant."""
        has_addresses = self.addresses.ipv4 or self.addresses.ipv6 or self.any_families
        return not (has_addresses or self.domains or self.is_meant_empty)


@value
class Targets:
    cidrs: tuple[Cidr | Keyword, ...] = ()
    files: tuple[ListFile, ...] = ()
    ports: tuple[PortRange, ...] = ()
    domains: tuple[str, ...] = ()
    domain_files: tuple[ListFile, ...] = ()
    interfaces: tuple[str, ...] = ()

    @property
    def has_domains(self) -> bool:
        return bool(self.domains or self.domain_files)


@value
class HostRule:
    """One rule of a ``Host`` spec: the traffic that it selects, and its action.

    Without a ``transport``, ``redirect`` takes TCP and the other actions take all.
    """

    action: Action
    senders: Senders = Senders()
    to: Targets = Targets()
    transport: Transports | None = None
    port: int | None = None
    address: tuple[Cidr, ...] = ()
    hairpin: bool = False
    via: str | tuple[str, ...] | None = None

    @property
    def upstreams(self) -> tuple[str, ...]:
        """The names in ``via``, in order of preference."""
        return (self.via,) if isinstance(self.via, str) else tuple(self.via or ())

    @property
    def uses_own_proxy(self) -> bool:
        return self.action == "proxy" or self.to.has_domains

    @property
    def names_attached(self) -> bool:
        return "attached" in self.senders.cidrs or "attached" in self.to.cidrs


@value
class HostSpec:
    """One use of a host. Specs with different names are active together."""

    name: str = "default"
    proxy: HostProxy = HostProxy()
    rules: tuple[HostRule, ...] = ()
    routing: Routing = Routing()
    source: SpecSource = SpecSource()
    upstreams: tuple[Upstream, ...] = ()
    names: Names = Names()
    unwrap: tuple[UnwrapEntry, ...] = ()

    @property
    def uses_own_proxy(self) -> bool:
        """Whether a rule has ``action: proxy``, or selects by name."""
        return any(rule.uses_own_proxy for rule in self.rules)

    @property
    def needs_supervisor(self) -> bool:
        """Whether the spec does its job only while ``meshnet up`` or the unit runs its proxies."""
        return self.uses_own_proxy or bool(self.unwrap)

    def upstreams_of(self, rule: HostRule) -> list[Upstream]:
        return [upstream for name in rule.upstreams if (upstream := self.upstream(name))]

    def upstream(self, name: str | None) -> Upstream | None:
        return next((upstream for upstream in self.upstreams if upstream.name == name), None)

    @property
    def has_tunnel(self) -> bool:
        return bool(self.routing.reply_interfaces or any(rule.action == "forward" for rule in self.rules))

    @property
    def follows_networks(self) -> bool:
        """Whether the rules depend on the networks of the host's interfaces."""
        return any(rule.hairpin or rule.names_attached for rule in self.rules)

    @property
    def user_names(self) -> tuple[str, ...]:
        return _names(self.proxy.users, *(rule.senders.users for rule in self.rules))

    @property
    def group_names(self) -> tuple[str, ...]:
        return _names(self.proxy.groups, *(rule.senders.groups for rule in self.rules))

    @property
    def cgroup_paths(self) -> tuple[str, ...]:
        paths = (path for rule in self.rules for path in rule.senders.cgroups)
        return tuple(dict.fromkeys((*self.proxy.cgroups, *paths)))

    @property
    def container_names(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for rule in self.rules for name in rule.senders.containers))


AnySpec = Spec | HostSpec


def _names(*lists: Ids) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for ids in lists for name in ids if isinstance(name, str) and name != "*"))
