"""All that was observed in a live namespace, and a list of what couldn't be."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.observed.connect_hooks import ConnectHooks
from meshnet.core.model.observed.health import MissingSender, ProxyHealth
from meshnet.core.model.observed.inbound_listener import InboundListener
from meshnet.core.model.observed.lookup_bypass import LookupBypass
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.passed_rules import PassedRule
from meshnet.core.model.observed.pod_state import PodState
from meshnet.core.model.observed.recording import Neighbour, Recording, TunDevice
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.observed.traffic import Attempt
from meshnet.diagnosis.cgroups import Cgroups
from meshnet.diagnosis.containers import ContainerHost
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.mutual_tls import MutualTls
from meshnet.diagnosis.subject import LoadedRules


@dataclass(frozen=True, slots=True)
class Unseen:
    """Something that could not be read. ``kind`` is a word such as rules, sockets, processes or envoy."""

    kind: str
    summary: str
    remedy: str


@dataclass(frozen=True, slots=True)
class WireGuard:
    """An interface with the AllowedIPs of all its peers, or None if they can't be read."""

    name: str
    allowed_ips: tuple[Cidr, ...] | None


@dataclass(frozen=True, slots=True)
class InterfaceInfo:
    """An interface's kind, such as veth, and its MTU, which is 0 if unknown."""

    name: str
    kind: str
    mtu: int
    is_up: bool = True


@dataclass(frozen=True, slots=True)
class Attached:
    """A namespace at the other end of a veth. This host's ``links`` lead there, and its ``inner_links`` lead here."""

    name: str
    links: tuple[str, ...]
    inner_links: tuple[str, ...]
    snapshot: Snapshot

    def link_with(self, family: Family, address: int) -> str:
        """Return the inner link that has an address, or ""."""
        for link in self.snapshot.network.links:
            if link.name in self.inner_links and any(
                (own.family, own.number) == (family, address) for own in link.addresses
            ):
                return link.name
        return ""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The input of a diagnosis.

    ``processes``: those in the namespace, and those outside that own a socket in it.
    ``conntrack_usage``: (current entries, maximum entries).
    ``interception_counts``: the rules that intercept, by family and backend, or None if they could not be read.
    ``command_prefix``: runs a command in the namespace, such as ``ip netns exec pod ``.
    """

    loaded_rules: LoadedRules
    sockets: tuple[ListeningSocket, ...] = ()
    connections: tuple[Connection, ...] = ()
    processes: tuple[Process, ...] = ()
    envoy_listeners: tuple[EnvoyListener, ...] = ()
    conntrack_usage: tuple[int, int] = (0, 0)
    interception_counts: Mapping[Family, Mapping[str, int | None]] = field(default_factory=dict)
    unseen: tuple[Unseen, ...] = ()
    command_prefix: str = ""
    iptables_variants: Mapping[tuple[Family, str], str] = field(default_factory=dict)  # "nft" or "legacy", by table
    tcp_fwmark_accept: bool = False  # the sysctl: an accepted socket takes the mark of its SYN
    is_loopback_down: bool = False
    cgroups: Cgroups = field(default_factory=Cgroups)
    traffic: tuple[Attempt, ...] = ()  # a sample of recent connections; those that are answered work now
    symptom: Symptom | None = None
    lost_rules: tuple[str, ...] = ()  # the ids of rules that the stored specs need
    container_host: ContainerHost = field(default_factory=ContainerHost)
    tunnels: tuple[str, ...] = ()  # the names of WireGuard, TUN and similar interfaces
    wireguard: tuple[WireGuard, ...] = ()
    stored_listeners: tuple[InboundListener, ...] = ()
    seal_drops: tuple[tuple[str, int], ...] = ()  # (kind, packets), for the counters that could be read
    proxy_health: tuple[ProxyHealth, ...] = ()
    missing_senders: tuple[MissingSender, ...] = ()
    recording: Recording | None = None
    passed_rules: tuple[PassedRule, ...] = ()
    lookup_bypasses: tuple[LookupBypass, ...] = ()
    first_bindable_ports: tuple[tuple[int, int], ...] = ()  # (pid, port), for UDP proxies without NET_BIND_SERVICE
    interfaces: tuple[InterfaceInfo, ...] = ()
    tun_devices: tuple[TunDevice, ...] = ()
    silent_neighbours: tuple[Neighbour, ...] = ()
    attached: tuple[Attached, ...] = ()
    pod_state: PodState | None = None
    namespace_option: str = ""  # selects the namespace in a command of meshnet, such as " --netns pod"
    connect_hooks: ConnectHooks = field(default_factory=ConnectHooks)

    @property
    def known_sockets(self) -> tuple[ListeningSocket, ...] | None:
        return None if any(gap.kind == "sockets" for gap in self.unseen) else self.sockets

    @property
    def mutual_tls(self) -> MutualTls:
        """The settings of the sidecar's inbound listener. They are empty if it has none, or couldn't be read."""
        return next((entry.mutual_tls for entry in self.envoy_listeners if entry.mutual_tls), MutualTls())

    @property
    def network(self) -> NetworkConfig:
        assert self.loaded_rules.network is not None
        return self.loaded_rules.network
