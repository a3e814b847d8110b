"""Version 10 of the snapshot format. Only the keys listed here are saved.

The keys never change. To add one, raise the version, and fill it in when an older document is read.
"""

from __future__ import annotations

from functools import partial
from typing import Any, get_args

from meshnet.core.kernel.netfilter.detect import FamilyState, VariantState
from meshnet.core.kernel.netfilter.nft_outline import ChainOutline, TableOutline
from meshnet.core.kernel.netlink.interfaces import Interface
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.cidr import ADDRESS_BITS
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import SEAL_DROPS, is_mac
from meshnet.core.model.observed import health, passed_rules, recording
from meshnet.core.model.observed.connect_hooks import MAX_REWRITES, ConnectHooks, Rewrite
from meshnet.core.model.observed.inbound_listener import InboundListener
from meshnet.core.model.observed.lookup_bypass import MAX_BYPASSES, LookupBypass
from meshnet.core.model.observed.network import Address, IpSet, Link, NetworkConfig, SetMember
from meshnet.core.model.observed.pod_state import MAX_SPEC_LENGTH, PodState
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.observed.traffic import Attempt
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.diagnosis import mutual_tls
from meshnet.diagnosis.cgroups import Cgroup, Cgroups
from meshnet.diagnosis.containers import Container, ContainerHost, Device, PublishedPort, Relay
from meshnet.diagnosis.envoy import MAX_SETTINGS, MAX_UPSTREAMS, EnvoyListener
from meshnet.diagnosis.observe import bindable_ports
from meshnet.diagnosis.observe.active_rules import RuleDumps
from meshnet.diagnosis.observe.namespace import MAX_ATTACHED, AttachedObservation, Observation
from meshnet.diagnosis.observe.processes import Programs
from meshnet.diagnosis.observe.saved.fields import (
    ADDRESS,
    ADDRESS_TEXT,
    CIDR,
    FAMILY,
    FLAG,
    LINES,
    MESSAGE,
    NAME,
    U8,
    U16,
    U32,
    U64,
    checked,
    choice,
    integer,
    many,
    optional,
    pair,
    record,
    text,
)
from meshnet.diagnosis.observe.stored_listeners import MAX_STORED_LISTENERS
from meshnet.diagnosis.snapshot import Unseen, WireGuard

MAX_INTERFACES = MAX_TABLES = 20_000


def _interface_address(**values: Any) -> Address:
    address = Address(**values)
    if address.prefix > ADDRESS_BITS[address.family]:
        raise ValueError("the prefix is too long")
    return address


FAMILIES = many(FAMILY, 2)
TRANSPORT = choice("tcp", "udp")
PORTS = optional(pair(U16, U16))
WORD = checked(
    "a word", lambda data: isinstance(data, str) and len(data) < 32 and data.replace(" ", "").replace("-", "").isalnum()
)

VARIANT = record(
    VariantState,
    variant=choice("nft", "legacy"),
    installed=FLAG,
    managed_rules=U32,
    foreign_rules=U32,
    has_unreadable_tables=FLAG,
    problem=MESSAGE,
    output=("text", LINES),
)
IPTABLES = record(
    FamilyState, family=FAMILY, default_variant=choice("", "nft", "legacy"), variants=many(VARIANT, 2, least=2)
)
BASE_CHAIN = record(
    ChainOutline,
    name=NAME,
    type=("kind", choice("filter", "nat", "route")),
    hook=choice("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING", "INGRESS", "EGRESS"),
    priority=integer(-(1 << 31), (1 << 31) - 1),
    accepts=FLAG,
    rule_count=U32,
    devices=many(NAME, MAX_INTERFACES),
)
NFT_TABLE = record(
    TableOutline,
    family=choice("ip", "ip6", "inet", "arp", "bridge", "netdev"),
    name=NAME,
    handle=U64,
    comment=NAME,
    dormant=FLAG,
    base_chains=many(BASE_CHAIN, MAX_TABLES),
)
DEVICE = record(
    Interface,
    name=NAME,
    kind=NAME,
    up=("is_up", FLAG),
    master=NAME,
    parent=NAME,
    calls_iptables=FAMILIES,
    hairpin=NAME,
    mtu=U32,
)
RULES = record(
    RuleDumps,
    iptables=many(IPTABLES, 2, least=2),
    nft_output=("nft_text", LINES),
    nft_problem=MESSAGE,
    nft_tables=many(NFT_TABLE, MAX_TABLES),
    devices=("interfaces", many(DEVICE, MAX_INTERFACES)),
)

INTERFACE = record(
    Link,
    name=NAME,
    addresses=many(record(_interface_address, family=FAMILY, address=("number", ADDRESS), prefix=U8)),
    route_localnet=FLAG,
    rp_filter=U32,
    src_valid_mark=FLAG,
    accept_local=FLAG,
    bridge=("is_bridge", FLAG),
    master=NAME,
    bridge_netfilter=FAMILIES,
    hairpin=NAME,
)
ROUTE = record(
    Route,
    destination=CIDR,
    table=U32,
    protocol=U8,
    type=("kind", WORD),
    device=NAME,
    gateway=optional(ADDRESS_TEXT, absent=""),
    metric=U32,
    source=optional(ADDRESS),
)
POLICY_RULE = record(
    PolicyRule,
    family=FAMILY,
    priority=U32,
    protocol=U8,
    inverted=FLAG,
    fwmark=("mark", optional(record(Mark, value=("number", U32), mask=U32))),
    source=optional(CIDR),
    destination=optional(CIDR),
    iif=("incoming", NAME),
    oif=("outgoing", NAME),
    uidrange=("uids", optional(pair(U32, U32))),
    ipproto=("ip_protocol", U8),
    sport=("source_ports", PORTS),
    dport=("ports", PORTS),
    tos=U8,
    action=WORD,
    table=U32,
    goto=optional(U32),
    suppress_prefixlength=("suppress_prefix", optional(U32)),
    unknown_attributes=many(U16, 256),
)
IPSET = record(
    IpSet,
    name=NAME,
    dimensions=many(choice("ip", "net", "port"), 3, least=1),
    members=many(record(SetMember, cidr=optional(CIDR), ports=PORTS, protocol=optional(U8))),
)
NETWORK = record(
    partial(NetworkConfig, assume_default_rules=False, assume_subnet_routes=False),
    interfaces=("links", many(INTERFACE, MAX_INTERFACES, least=1)),
    routes=many(ROUTE),
    policy_rules=many(POLICY_RULE),
    ipsets=("sets", many(IPSET)),
    forwarding=("forwarding_families", FAMILIES),
)

PROCESS = record(Process, pid=U32, name=MESSAGE, uid=U32, gid=U32, groups=many(U32, 100), net_admin=FLAG, net_raw=FLAG)
SOCKET = {"transport": TRANSPORT, "family": FAMILY, "port": U16, "uid": U32, "mark": U32, "transparent": FLAG}
LISTENER = record(ListeningSocket, **SOCKET, address=optional(ADDRESS), dual_stack=FLAG, process=optional(PROCESS))
CONNECTION = record(
    Connection,
    **SOCKET,
    address=ADDRESS,
    peer_address=ADDRESS,
    peer_port=U16,
    state=choice("syn-sent", "established", "closing"),
    outgoing=FLAG,
    process=optional(PROCESS),
)
PORT_TLS = record(mutual_tls.PortTls, port=U16, accepts_mutual_tls=FLAG, accepts_plain=FLAG, waits_for_client=FLAG)
PLAIN_SERVICES = many(pair(MESSAGE, U16), mutual_tls.MAX_PORTS)
MUTUAL_TLS = record(mutual_tls.MutualTls, ports=many(PORT_TLS, mutual_tls.MAX_PORTS), plain_services=PLAIN_SERVICES)
ENVOY_LISTENER = record(
    EnvoyListener,
    program=WORD,
    name=MESSAGE,
    address=MESSAGE,
    port=U16,
    transparent=FLAG,
    original_destination=FLAG,
    original_source=FLAG,
    mark=U32,
    source_addresses=many(ADDRESS_TEXT, MAX_UPSTREAMS),
    upstreams=many(pair(ADDRESS_TEXT, U16), MAX_UPSTREAMS),
    passthrough=FLAG,
    transport=TRANSPORT,
    mode=choice("any", "explicit", "redirect", "tproxy", "one-way"),
    mutual_tls=optional(MUTUAL_TLS),
    onward_marks=many(U32, MAX_SETTINGS),
    fake_ranges=many(CIDR, MAX_SETTINGS),
)
ATTEMPT = record(
    Attempt,
    transport=TRANSPORT,
    family=FAMILY,
    source=ADDRESS,
    source_port=U16,
    destination=ADDRESS,
    port=U16,
    server=ADDRESS,
    server_port=U16,
    seen_as=ADDRESS,
    progress=choice("answered", "pending", "unanswered", "half-open"),
    tracked=("is_tracked", FLAG),
    age=U32,
    count=U32,
    interface=NAME,
    socket_marks=optional(many(U32, 100)),
)
PROGRAMS = record(
    Programs,
    listeners=("sockets", many(LISTENER)),
    connections=many(CONNECTION, 10_000),
    processes=many(PROCESS),
    proxy_listeners=("envoy_listeners", many(ENVOY_LISTENER, 10_000)),
    unseen=many(record(Unseen, kind=WORD, summary=MESSAGE, remedy=MESSAGE), 100),
    traffic=many(ATTEMPT, 1000),
)

CGROUPS = record(
    Cgroups,
    visible=("is_visible", FLAG),
    existing=many(record(Cgroup, path=NAME, id=U64, may_be_recreated=FLAG), 1000),
    members=many(pair(U32, NAME), 10_000),
)
PUBLISHED_PORT = record(PublishedPort, transport=TRANSPORT, family=FAMILY, address=optional(ADDRESS), port=U16)
MAC = checked("a MAC address", lambda data: isinstance(data, str) and is_mac(data))
CONTAINER = record(
    Container,
    name=MESSAGE,
    engine=WORD,
    addresses=many(record(_interface_address, family=FAMILY, address=("number", ADDRESS), prefix=U8), 1000),
    ports=many(PUBLISHED_PORT),
    listeners=("sockets", optional(many(LISTENER))),
    netns=U64,
    devices=many(record(Device, bridge=NAME, mac=MAC, addresses=many(CIDR, 2)), 64),
    host_resolvers=many(CIDR, 8),
)
RELAY = record(
    Relay,
    program=MESSAGE,
    transport=TRANSPORT,
    family=FAMILY,
    address=ADDRESS,
    port=U16,
    uid=U32,
    listens=optional(PUBLISHED_PORT),
    sends_header=FLAG,
)
STORED_LISTENER = record(
    InboundListener,
    transport=TRANSPORT,
    port=U16,
    loopback_ports=many(pair(U16, U16), 1 << 16),
    original_source=FLAG,
    mark=U32,
)
FAULT = record(
    health.Fault,
    kind=choice(*health.FAULT_KINDS),
    transport=TRANSPORT,
    summary=MESSAGE,
    detail=MESSAGE,
    fix=MESSAGE,
    family=optional(FAMILY),
    port=optional(U16),
)
PROXY_HEALTH = record(
    health.ProxyHealth,
    program=choice("sidecar", "unwrap", "proxy"),
    name=MESSAGE,
    ports=many(U16, health.MAX_PORTS),
    state=choice(*health.STATES),
    faults=many(FAULT, health.MAX_FAULTS),
    reason=MESSAGE,
    container=MESSAGE,
)
MISSING_SENDER = record(
    health.MissingSender, kind=choice("cgroup", "container", "interface"), spec=MESSAGE, name=MESSAGE, reason=MESSAGE
)
WARNING = text(10 * passed_rules.MAX_TEXT)  # an escaped character takes up to ten
PASSED_RULE = record(
    passed_rules.PassedRule, effect=choice(*get_args(passed_rules.Effect)), summary=WARNING, remedy=WARNING
)
LOOKUP_BYPASS = record(LookupBypass, spec=MESSAGE, is_fault=FLAG, summary=WARNING, remedy=WARNING)
NAMESPACE = record(NamespaceRef, kind=choice("current", "name", "path", "pid"), value=("text", MESSAGE))
SYMPTOM = record(
    Symptom,
    family=FAMILY,
    transport=TRANSPORT,
    destination=ADDRESS,
    port=U16,
    source=optional(ADDRESS),
    uid=optional(U32),
    gid=optional(U32),
)
CONTENT = record(
    recording.Content, kind=choice(*get_args(recording.ContentKind)), code=U16, length=U64, digest=U32, gist=U32
)
SIGHTING = record(
    recording.Sighting,
    family=FAMILY,
    transport=TRANSPORT,
    source=ADDRESS,
    source_port=U16,
    destination=ADDRESS,
    port=U16,
    identity=U32,
    acknowledged=U32,
    flags=U8,
    size=U32,
    error=MESSAGE,
    point=choice(*get_args(recording.Point)),
    place=U8,
    link=NAME,
    milliseconds=U64,
    rules=many(record(recording.RuleHit, table=NAME, chain=NAME, number=integer(-1, 1 << 32), drops=FLAG), 1000),
    microseconds=integer(0, 999),
    contents=many(CONTENT, recording.MAX_CONTENTS),
)
PLACE = record(
    recording.Place,
    name=MESSAGE,
    sockets=many(LISTENER),
    connections=many(CONNECTION),
    backlogs=many(record(recording.Backlog, port=U16, length=U32, limit=U32)),
    unaccepted=many(pair(U16, U16)),
    relay_ports=many(U16),
    header_ports=many(U16),
)
REASON = record(
    recording.ProxyReason, family=FAMILY, transport=TRANSPORT, source=ADDRESS, source_port=U16, text=MESSAGE, uid=U32
)
TUN_DEVICES = many(record(recording.TunDevice, name=NAME, owner=PROCESS))
NEIGHBOURS = many(record(recording.Neighbour, family=FAMILY, address=ADDRESS, link=NAME))
RECORDING = record(
    recording.Recording,
    symptom=SYMPTOM,
    milliseconds=U64,
    sightings=many(SIGHTING, recording.MAX_SIGHTINGS),
    places=many(PLACE, 256, 1),
    tun_devices=TUN_DEVICES,
    silent_neighbours=NEIGHBOURS,
    trace_gap=MESSAGE,
    is_complete=FLAG,
    blind=many(pair(U64, U64), recording.MAX_SPANS),
    sampled=many(pair(U16, U16), recording.MAX_SPANS),
    is_own_attempt=FLAG,
    reasons=many(REASON, recording.MAX_SIGHTINGS),
)
ATTACHED = record(
    AttachedObservation,
    namespace=("ref", NAMESPACE),
    name=MESSAGE,
    links=many(NAME, MAX_INTERFACES),
    inner_links=many(NAME, MAX_INTERFACES),
    rules=("dumps", RULES),
    network=NETWORK,
    programs=PROGRAMS,
    silent_neighbours=NEIGHBOURS,
)
POD_STATE = record(
    PodState,
    mismatch=MESSAGE,
    has_losses=FLAG,
    names_families=FLAG,
    spec_json=text(MAX_SPEC_LENGTH),
    culprit=MESSAGE,
    unknown=MESSAGE,
    record_problem=MESSAGE,
)
REWRITE = record(Rewrite, family=FAMILY, service=ADDRESS, service_port=U16, backend=ADDRESS, backend_port=U16)
OBSERVATION = record(
    Observation,
    namespace=("ref", NAMESPACE),
    rules=("dumps", RULES),
    network=NETWORK,
    programs=PROGRAMS,
    tcp_fwmark_accept=FLAG,
    conntrack_usage=pair(U32, U32),
    cgroups=CGROUPS,
    wireguard=many(record(WireGuard, name=NAME, allowed_ips=optional(many(CIDR))), 16),
    lost_rules=many(MESSAGE, 1000),
    stored_listeners=many(STORED_LISTENER, MAX_STORED_LISTENERS),
    seal_drops=many(pair(choice(*SEAL_DROPS), U64), len(SEAL_DROPS)),
    recording=optional(RECORDING),
    proxy_health=many(PROXY_HEALTH, health.MAX_PROXIES),
    missing_senders=many(MISSING_SENDER, health.MAX_MISSING_SENDERS),
    passed_rules=many(PASSED_RULE, passed_rules.MAX_PASSED_RULES + 1),
    first_bindable_ports=many(pair(U32, U16), bindable_ports.MAX_PROXIES),
    lookup_bypasses=many(LOOKUP_BYPASS, MAX_BYPASSES),
    container_host=record(ContainerHost, containers=many(CONTAINER, 2000), relays=many(RELAY, 2000)),
    tun_devices=TUN_DEVICES,
    silent_neighbours=NEIGHBOURS,
    attached=many(ATTACHED, MAX_ATTACHED),
    pod_state=optional(POD_STATE),
    connect_hooks=record(ConnectHooks, rewrites=many(REWRITE, MAX_REWRITES), is_untested=FLAG),
)
