"""What the filters of an Envoy listener can do to a connection: relay it anywhere, refuse it, or wait for its data."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.cidr import Family
from meshnet.core.model.text import printable

FAMILIES: tuple[Family, ...] = (4, 6)
MAX_CHAINS = 2000
TCP_PROXY = "TcpProxy"
HTTP = "HttpConnectionManager"
INSPECTORS = ("TlsInspector", "HttpInspector")
WITHOUT_POLICY = ("envoy.filters.network.direct_response", "envoy.filters.network.echo")
ISTIO_PREFIX = "istio."
"""Its own network filters only count and label connections."""

CLIENT_MATCHES = ("source_prefix_ranges", "direct_source_prefix_ranges", "source_ports", "server_names")
LINK_LOCAL = [{"address_prefix": "fe80::", "prefix_len": 10}]


@dataclass(frozen=True, slots=True)
class FilterChain:
    """A chain for one original ``port``, or for any if that is 0, in these ``families``.

    ``selects_clients``, ``selects_servers``: it matches only some of them.
    ``has_policy``: a filter other than a plain proxy decides about the connection.
    ``passes_through``: it relays TCP to the original destination. ``has_servers``: it leads to fixed ones.
    """

    port: int
    families: frozenset[Family]
    selects_clients: bool
    selects_servers: bool
    has_policy: bool
    is_http: bool
    passes_through: bool
    has_servers: bool


@dataclass(frozen=True, slots=True)
class ListenerFilters:
    """The chains of a listener, and the names of its filters that wait for a client's first bytes."""

    chains: tuple[FilterChain, ...] = ()
    inspectors: tuple[str, ...] = ()

    @property
    def ports(self) -> frozenset[int]:
        return frozenset(chain.port for chain in self.chains if chain.port)

    @property
    def relays_anything(self) -> bool:
        """Whether it means to pass on every connection to a port that has no chain of its own."""
        chains = self._for_port(0)
        is_selective = any(chain.selects_clients or chain.selects_servers or chain.has_policy for chain in chains)
        return bool(chains) and not is_selective and all(chain.passes_through for chain in chains)

    @property
    def leads_elsewhere(self) -> bool:
        """Whether such a connection may go to another server than the one that its client called."""
        return any(chain.has_servers for chain in self._for_port(0))

    def unserved_families(self, port: int) -> list[Family]:
        """Return the families that no chain for a port matches, although it has chains in the other one."""
        served = {family for chain in self._for_port(port) for family in chain.families}
        return [family for family in FAMILIES if served and family not in served]

    def may_refuse_client(self, port: int) -> bool:
        return any(chain.selects_clients or chain.has_policy for chain in self._for_port(port))

    def speaks_http(self, port: int) -> bool:
        return any(chain.is_http for chain in self._for_port(port))

    def _for_port(self, port: int) -> list[FilterChain]:
        own = [chain for chain in self.chains if chain.port == port]
        return own or [chain for chain in self.chains if not chain.port]


def parse_filters(listener: dict[str, Any], chains: Iterable[FilterChain]) -> ListenerFilters:
    """Return the filters of a listener that has these chains."""
    inspectors = [entry for entry in listener.get("listener_filters", ()) if _type_name(entry) in INSPECTORS]
    return ListenerFilters(tuple(chains), tuple(printable(str(entry.get("name"))) for entry in inspectors[:2]))


def chain_configs(listener: dict[str, Any]) -> list[dict[str, Any]]:
    default = [listener["default_filter_chain"]] if "default_filter_chain" in listener else []
    chains = [*default, *listener.get("filter_chains", ())][:MAX_CHAINS]
    return [chain for chain in chains if not _only_closes_link_local(chain)]


def _only_closes_link_local(chain: dict[str, Any]) -> bool:
    """Such a chain says nothing about how the listener treats its ordinary clients."""
    match = chain.get("filter_chain_match", {})
    return not chain.get("filters") and LINK_LOCAL in (match.get("prefix_ranges"), match.get("source_prefix_ranges"))


def parse_chain(chain: dict[str, Any], *, to_original: Collection[bool], has_servers: bool) -> FilterChain:
    """Return a chain. ``to_original`` says whether each of its clusters keeps the original destination."""
    match = chain.get("filter_chain_match", {})
    servers = match.get("prefix_ranges", ())
    filters = [entry for entry in chain.get("filters", ()) if not str(entry.get("name")).startswith(ISTIO_PREFIX)]
    types = [_type_name(entry) for entry in filters if entry.get("name") not in WITHOUT_POLICY]
    return FilterChain(
        port=int(match.get("destination_port", 0)) & 0xFFFF,
        families=frozenset(6 if ":" in cidr.get("address_prefix", "") else 4 for cidr in servers)
        or frozenset(FAMILIES),
        selects_clients=any(key in match for key in CLIENT_MATCHES),
        selects_servers=any(int(cidr.get("prefix_len", 0)) for cidr in servers),
        has_policy=any(name not in (TCP_PROXY, HTTP) for name in types),
        is_http=HTTP in types,
        passes_through=types == [TCP_PROXY] and all(to_original),
        has_servers=has_servers,
    )


def _type_name(entry: dict[str, Any]) -> str:
    return str(entry.get("typed_config", {}).get("@type", "")).rpartition(".")[2]
