"""Combine a live namespace's rules, network and processes into the input of a diagnosis."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from meshnet.core.kernel import debug
from meshnet.core.kernel.connect_hooks import read_connect_hooks
from meshnet.core.kernel.links import read_sysctl
from meshnet.core.kernel.netlink.neighbours import silent_neighbours
from meshnet.core.kernel.netns import Namespace, NamespaceRef
from meshnet.core.kernel.tun import find_tun_owners
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.observed.connect_hooks import ConnectHooks
from meshnet.core.model.observed.health import MAX_MISSING_SENDERS, MissingSender, ProxyHealth
from meshnet.core.model.observed.inbound_listener import InboundListener
from meshnet.core.model.observed.lookup_bypass import MAX_BYPASSES, LookupBypass
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.passed_rules import PassedRule, unchecked
from meshnet.core.model.observed.pod_state import PodState
from meshnet.core.model.observed.recording import Neighbour, Recording, TunDevice
from meshnet.core.model.observed.relay_sockets import is_relay_socket
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.diagnosis.cgroups import Cgroups
from meshnet.diagnosis.containers import ContainerHost
from meshnet.diagnosis.observe.active_rules import (
    RuleDumps,
    parse_rule_dumps,
    read_rule_dumps,
)
from meshnet.diagnosis.observe.bindable_ports import read_first_bindable_ports
from meshnet.diagnosis.observe.cgroups import read_cgroups
from meshnet.diagnosis.observe.container_host import TUNNEL_KINDS, read_container_host
from meshnet.diagnosis.observe.host import conntrack_usage, read_network_config
from meshnet.diagnosis.observe.loaded_rules import read_namespace as read_namespace
from meshnet.diagnosis.observe.loaded_rules import to_loaded_rules
from meshnet.diagnosis.observe.missing_interfaces import missing_interfaces
from meshnet.diagnosis.observe.processes import Programs, add_envoy, add_envoy_file
from meshnet.diagnosis.observe.proxies import unwrap
from meshnet.diagnosis.observe.proxies.discover import add_proxy_configurations
from meshnet.diagnosis.observe.seal_drops import read_seal_drops
from meshnet.diagnosis.observe.stored_listeners import open_listeners
from meshnet.diagnosis.observe.traffic import read_activity
from meshnet.diagnosis.observe.wireguard import read_wireguard
from meshnet.diagnosis.snapshot import Attached, InterfaceInfo, Snapshot, Unseen, WireGuard
from meshnet.host.health.proxies import read_health
from meshnet.host.health.senders import read_missing_senders
from meshnet.host.store import read_store
from meshnet.host.store_format import Stored
from meshnet.host.user_files import File

MAX_ATTACHED = 8
MAX_SILENT_NEIGHBOURS = 1000
NAMESPACE_OPTIONS = {"current": "", "name": " --netns {}", "path": " --netns {}", "pid": " --pid {}"}
COMMAND_PREFIXES = {"current": "", "pid": "nsenter -t {} -n ", "name": "ip netns exec {} ", "path": "nsenter --net={} "}


@dataclass(frozen=True, slots=True)
class AttachedObservation:
    """An Attached whose rules are still text."""

    ref: NamespaceRef
    name: str
    links: tuple[str, ...]
    inner_links: tuple[str, ...]
    dumps: RuleDumps
    network: NetworkConfig
    programs: Programs
    silent_neighbours: tuple[Neighbour, ...] = ()


@dataclass(frozen=True, slots=True)
class Observation:
    """A Snapshot whose rules are still text. This is what is saved, so that a later version can understand more."""

    ref: NamespaceRef
    dumps: RuleDumps
    network: NetworkConfig
    programs: Programs
    conntrack_usage: tuple[int, int]
    tcp_fwmark_accept: bool
    cgroups: Cgroups = field(default_factory=Cgroups)
    lost_rules: tuple[str, ...] = ()
    container_host: ContainerHost = field(default_factory=ContainerHost)
    wireguard: tuple[WireGuard, ...] = ()
    stored_listeners: tuple[InboundListener, ...] = ()
    seal_drops: tuple[tuple[str, int], ...] = ()
    proxy_health: tuple[ProxyHealth, ...] = ()
    missing_senders: tuple[MissingSender, ...] = ()
    recording: Recording | None = None
    passed_rules: tuple[PassedRule, ...] = ()
    lookup_bypasses: tuple[LookupBypass, ...] = ()
    first_bindable_ports: tuple[tuple[int, int], ...] = ()
    tun_devices: tuple[TunDevice, ...] = ()
    silent_neighbours: tuple[Neighbour, ...] = ()
    attached: tuple[AttachedObservation, ...] = ()
    pod_state: PodState | None = None
    connect_hooks: ConnectHooks = field(default_factory=ConnectHooks)


def observe_namespace(
    namespace: Namespace,
    envoy_config: File | None = None,
    watch: float = 0,
    on_watching: Callable[[], None] = lambda: None,
) -> Observation:
    """Read a namespace. ``judge/pod_state.py`` adds ``pod_state`` and ``lost_rules``."""
    network = read_network_config(namespace)
    programs = read_activity(namespace, network, watch, on_watching)
    dumps = read_rule_dumps(namespace)
    programs = (
        add_envoy(programs, namespace, network) if envoy_config is None else add_envoy_file(programs, envoy_config)
    )
    inherits_mark = read_sysctl(namespace, "net.ipv4.tcp_fwmark_accept").strip() != "0"
    processes = programs.processes
    programs = add_proxy_configurations(programs)
    cgroups = read_cgroups(dumps, processes)
    stored = read_readable_store(namespace)
    listeners = dict.fromkeys((*programs.envoy_listeners, *unwrap.stored_listeners(stored, programs.sockets)))
    programs = replace(programs, envoy_listeners=tuple(listeners))
    usage = conntrack_usage(namespace)
    container_host, gaps = read_container_host(namespace, network, programs)
    programs = replace(programs, unseen=(*programs.unseen, *gaps))
    wireguard = read_wireguard(namespace)
    stored_listeners = open_listeners(stored, programs.sockets)
    with namespace.entered():
        missing_senders = (*read_missing_senders(stored), *missing_interfaces(stored, dumps.interfaces))
    observation = Observation(
        namespace.ref,
        dumps,
        network,
        programs,
        usage,
        inherits_mark,
        cgroups,
        (),
        container_host,
        wireguard,
        stored_listeners,
        read_seal_drops(stored, dumps),
        read_health(namespace, stored),
        missing_senders[:MAX_MISSING_SENDERS],
        first_bindable_ports=read_first_bindable_ports(namespace, programs.sockets),
        lookup_bypasses=_lookup_bypasses(namespace, stored),
        tun_devices=_tun_devices(dumps, programs),
        connect_hooks=read_connect_hooks(namespace, [process.pid for process in processes]),
        silent_neighbours=read_silent_neighbours(
            namespace, {attempt.family for attempt in programs.traffic if attempt.has_failed}
        ),
    )
    return replace(observation, passed_rules=_passed_rules(namespace, stored, observation))


def _tun_devices(dumps: RuleDumps, programs: Programs) -> tuple[TunDevice, ...]:
    has_tun = any(interface.kind == "tun" for interface in dumps.interfaces)
    return tuple(dict.fromkeys(find_tun_owners(programs.processes))) if has_tun else ()


def read_silent_neighbours(namespace: Namespace, families: set[Family]) -> tuple[Neighbour, ...]:
    with debug.suppress(OSError, MeshnetError), namespace.entered():
        return tuple(neighbour for family in sorted(families) for neighbour in silent_neighbours(family))[
            :MAX_SILENT_NEIGHBOURS
        ]
    return ()


def _passed_rules(namespace: Namespace, stored: Stored, observation: Observation) -> tuple[PassedRule, ...]:
    """These are found now, because that takes the specs, which a snapshot doesn't have."""
    if not any(isinstance(entry.spec, HostSpec) and entry.spec.uses_own_proxy for entry in stored.specs):
        return ()
    from meshnet.diagnosis.observe.passed_rules import read_passed_rules
    from meshnet.host.stored_facts import stored_policy

    try:
        return read_passed_rules(
            namespace, to_snapshot(observation).loaded_rules, stored_policy(namespace, stored.specs)
        )
    except (MeshnetError, OSError) as error:
        return (unchecked(describe_error(error)),)


def _lookup_bypasses(namespace: Namespace, stored: Stored) -> tuple[LookupBypass, ...]:
    if not any(isinstance(entry.spec, HostSpec) and entry.spec.uses_own_proxy for entry in stored.specs):
        return ()
    from meshnet.host.health.lookup_services import read_bypasses

    return read_bypasses(namespace, stored)[:MAX_BYPASSES]


def read_readable_store(namespace: Namespace) -> Stored:
    """A store that can't be read says nothing about the rules or the proxy."""
    try:
        return read_store(namespace)
    except MeshnetError as error:
        debug.log_discarded(error)
        return Stored()


def to_attached(observed: AttachedObservation) -> Attached:
    inner = Observation(observed.ref, observed.dumps, observed.network, observed.programs, (0, 0), False)
    inner = replace(inner, silent_neighbours=observed.silent_neighbours)
    return Attached(observed.name, observed.links, observed.inner_links, to_snapshot(inner))


def _listeners(sockets: tuple[ListeningSocket, ...], network: NetworkConfig) -> tuple[ListeningSocket, ...]:
    """Leave out a UDP proxy's outgoing sockets, and those that it binds to answer in other hosts' names."""
    sockets = tuple(socket for socket in sockets if not is_relay_socket(socket))
    own = {(address.family, address.number) for link in network.links for address in link.addresses}
    transparent = {socket for socket in sockets if socket.transport == "udp" and socket.transparent}
    foreign = {
        socket
        for socket in transparent
        if socket.address is not None and (socket.family, socket.address) not in own
        if not LOOPBACK[socket.family].contains(socket.family, socket.address)
    }
    proxies = {socket.process for socket in transparent - foreign}
    return tuple(socket for socket in sockets if socket not in foreign or socket.process not in proxies)


def to_snapshot(observation: Observation) -> Snapshot:
    active_rules = parse_rule_dumps(observation.dumps)
    ref, programs = observation.ref, observation.programs
    return Snapshot(
        to_loaded_rules(ref, active_rules, observation.network, observation.cgroups),
        _listeners(programs.sockets, observation.network),
        programs.connections,
        programs.processes,
        programs.envoy_listeners,
        observation.conntrack_usage,
        active_rules.interception_counts,
        unseen=(*(Unseen("rules", entry.what, entry.remedy) for entry in active_rules.unread), *programs.unseen),
        command_prefix=COMMAND_PREFIXES[ref.kind].format(shlex.quote(ref.text)),  # a saved name is untrusted
        iptables_variants=active_rules.variants,
        tcp_fwmark_accept=observation.tcp_fwmark_accept,
        cgroups=observation.cgroups,
        traffic=programs.traffic,
        lost_rules=observation.lost_rules,
        pod_state=observation.pod_state,
        connect_hooks=observation.connect_hooks,
        namespace_option=NAMESPACE_OPTIONS[ref.kind].format(shlex.quote(ref.text)),
        container_host=observation.container_host,
        wireguard=observation.wireguard,
        stored_listeners=observation.stored_listeners,
        seal_drops=observation.seal_drops,
        proxy_health=observation.proxy_health,
        missing_senders=observation.missing_senders,
        recording=observation.recording,
        passed_rules=observation.passed_rules,
        first_bindable_ports=observation.first_bindable_ports,
        lookup_bypasses=observation.lookup_bypasses,
        interfaces=tuple(
            InterfaceInfo(device.name, device.kind, device.mtu, device.is_up) for device in observation.dumps.interfaces
        ),
        tun_devices=observation.tun_devices,
        silent_neighbours=observation.silent_neighbours,
        attached=tuple(map(to_attached, observation.attached)),
        tunnels=tuple(device.name for device in observation.dumps.interfaces if device.kind in TUNNEL_KINDS),
        is_loopback_down=any(device.name == "lo" and not device.is_up for device in observation.dumps.interfaces),
    )
