"""The table of a spec's fields: the one place that decoding, dumping, the JSON Schema and the reference read.

A field's default is that of the value class in ``model/spec``; its attribute is its key in snake case.
"""

from __future__ import annotations

from meshnet.model.cidr import parse_cidr
from meshnet.model.facts import MAX_RESOLVERS
from meshnet.model.ports import parse_port, parse_port_range
from meshnet.model.spec import (
    Dns,
    IdRange,
    Inbound,
    InterfaceNetwork,
    Interfaces,
    Marks,
    Nftables,
    Outbound,
    Passthrough,
    Routing,
    Sidecar,
    Spec,
    UserExclusion,
)
from meshnet.model.value import value
from meshnet.spec import readers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

API_VERSION, KIND = "meshnet/v1", "Interception"

MOST_BLOCKS, MOST_PORTS = 20_000, 10_000
"""A cloud provider's published list has some 10,000 blocks. Twice that is applied in a second."""

MOST_IDS, MOST_INTERFACES, MOST_USERS = 64, 64, 64
MOST_PEERS = 1_000
"""The proxy looks through them for each connection. A content delivery network has some 200 blocks."""

MOST_IN_USER = 32
"""Each user id of an excluded user gets rules of its own for every 15 ports, so these two lists multiply."""

MOST_GROUPS = 47
"""All of them are matches of one rule, five words each, and iptables takes 255 words for a rule (MAX_ARGC,
iptables/xshared.h). The comment and the longest target need 14."""


@value
class ScalarType:
    """A kind of word. ``text`` is whether it may stand in quotes; ``says`` goes behind "not" in a message.

    ``longest``: no value of a spec has more letters; an IPv6 block has 43, a name 63.
    """

    key: str
    description: str
    example: str
    parse: Callable[[str], object]
    allow_quotes: bool = True
    max_length: int = 100


@value
class Single:
    """One word; ``optional`` makes null a value (none)."""

    kind: ScalarType
    optional: bool = False


@value
class ScalarList:
    """A list of ``least`` to ``most`` words, or the one word ``word`` in place of it."""

    kind: ScalarType
    max_items: int
    keyword: str = ""
    min_items: int = 0


@value
class Section:
    factory: Callable[..., Any]
    fields: tuple[Field, ...]


@value
class SectionList:
    """A list of at most ``most`` sections. ``needs`` are their required keys, ``example`` has only these."""

    entry: Section
    max_items: int
    required_keys: tuple[str, ...]
    example: object


@value
class Field:
    key: str
    shape: Single | ScalarList | Section | SectionList
    description: str = ""

    @property
    def attribute(self) -> str:
        return "".join("_" + letter.lower() if letter.isupper() else letter for letter in self.key)


def family(word: str) -> int:
    return 6 if readers.choice("ipv4", "ipv6")(word) == "ipv6" else 4


PORT = ScalarType("port", "a port", "80", parse_port)
PORTS = ScalarType("ports", "a port or a range", "9000-9100", parse_port_range)
CIDR = ScalarType("cidr", "a CIDR", "10.0.0.0/8", parse_cidr)
CLIENT = ScalarType("client", "a CIDR or node", "10.0.0.0/8", readers.read_client)
ADDRESS = ScalarType("address", "an address", "10.0.0.10", readers.read_single)
LOOPBACK = ScalarType("loopbackCidr", "a loopback block", "127.0.0.1/32", readers.read_loopback)
PASSTHROUGH4 = ScalarType("passthroughIpv4", "a loopback address", "127.0.0.6", readers.read_passthrough4)
PASSTHROUGH6 = ScalarType("passthroughIpv6", "an IPv6 address", "::6", readers.read_passthrough6)
ID = ScalarType("id", "a user or group id", "1337", readers.read_id, allow_quotes=False)
IDS = ScalarType("ids", "an id or a range", "106-108", readers.read_ids)
MARK = ScalarType("mark", "a mark", "0x539", readers.read_mark)
TABLE = ScalarType("table", "a routing table", "133", readers.read_table, allow_quotes=False)
BOOL = ScalarType("flag", "true or false", "true", readers.read_flag, allow_quotes=False)
NAME = ScalarType("name", "a name", "nginx", readers.read_name)
INTERFACE = ScalarType("interface", "an interface name", "eth0", readers.read_interface)
FAMILY = ScalarType("family", "a family", "ipv4", family)
INBOUND_MODE = ScalarType("inboundMode", "a mode", "tproxy", readers.choice("redirect", "tproxy", "none"))
OUTBOUND_MODE = ScalarType("outboundMode", "a mode", "redirect", readers.choice("redirect", "none"))
CONNECT_TO = ScalarType("connectTo", "a word", "loopback", readers.choice("original", "loopback"))
OTHERWISE = ScalarType("otherwise", "a word", "reject", readers.choice("direct", "reject"))
PROFILE = ScalarType("profile", "a profile", "istio", readers.choice("meshnet", "istio"))
TRANSPORT = ScalarType("transport", "a transport", "tcp", readers.choice("tcp", "udp", "all"))
ENROL = ScalarType("enrol", "a word", "new-connections", readers.choice("new-connections", "any-segment"))
NFT_TABLE = ScalarType("nftTable", "a table's name", "meshnet", readers.read_nft_table)
CLIENT_ADDRESS = ScalarType(
    "clientAddress", "a word", "proxy-protocol", readers.choice("connection", "proxy-protocol", "x-forwarded-for")
)
CAPTURE = ScalarType("dnsCapture", "a kind of capture", "resolvers", readers.choice("off", "resolvers", "all"))

SIDECAR = (
    Field("uids", ScalarList(ID, MOST_IDS), "User ids of the proxy; what their processes send is never captured."),
    Field("gids", ScalarList(ID, MOST_IDS), "Group ids of the proxy; what their processes send is never captured."),
    Field(
        "mark",
        Single(MARK, optional=True),
        "Packet mark that the proxy sets on its own sockets, a number within marks.mask; null when it sets none.",
    ),
)

INBOUND = (
    Field(
        "mode",
        Single(INBOUND_MODE),
        "How traffic to the pod reaches the proxy: redirect rewrites the destination, tproxy hands the connection "
        "over as it is, none leaves inbound traffic alone.",
    ),
    Field(
        "port",
        Single(PORTS),
        "Port on which the proxy takes inbound connections; with redirect also a range, such as 15006-15009.",
    ),
    Field(
        "ports",
        ScalarList(PORTS, MOST_PORTS, keyword="*"),
        'Destination ports that are captured: "*" for all, an empty list for none.',
    ),
    Field("excludePorts", ScalarList(PORTS, MOST_PORTS), "Destination ports that are never captured; wins over ports."),
    Field(
        "excludeSources",
        ScalarList(CLIENT, MOST_BLOCKS),
        "Blocks of client addresses whose connections are never captured; node stands for the addresses from which the "
        "pod's node calls it, as the kubelet does for probes.",
    ),
    Field(
        "tunnelPort",
        Single(PORT, optional=True),
        "Port of the proxy's own tunnel listener, which peers dial directly and which is not captured; null for none.",
    ),
    Field(
        "originalSource",
        Single(BOOL),
        "Whether the application sees the client's address; false shows it the passthrough address.",
    ),
    Field(
        "connectTo",
        Single(CONNECT_TO),
        "Where the proxy reaches the application: original is the address that the client called; loopback is "
        "127.0.0.1 or ::1 at the same port, for an application that listens there only. Then ports has to be a list.",
    ),
    Field(
        "ownPod",
        Single(BOOL),
        "Whether the proxy's calls to the pod's own addresses are captured as if a client had called; false leaves "
        "them alone, for a proxy that hands connections over to such an address without mark or passthrough address.",
    ),
    Field(
        "clientAddress",
        Single(CLIENT_ADDRESS),
        "Where the proxy finds the client's address: connection is the peer; behind a load balancer it is in the PROXY "
        "protocol's header, or in X-Forwarded-For.",
    ),
    Field(
        "trustedPeers",
        ScalarList(CIDR, MOST_PEERS),
        "Blocks of the load balancers' addresses: only these peers may name a client with clientAddress.",
    ),
)

EXCLUDED_USER = (
    Field("uids", ScalarList(IDS, MOST_IN_USER, min_items=1), "User ids whose processes' traffic is meant."),
    Field(
        "ports",
        ScalarList(PORTS, MOST_IN_USER, keyword="*", min_items=1),
        'Destination ports that are meant: "*" for all.',
    ),
    Field(
        "transport",
        Single(TRANSPORT),
        "Which packets are meant: tcp, udp, or all.",
    ),
)

OUTBOUND = (
    Field("mode", Single(OUTBOUND_MODE), "How the pod's own traffic reaches the proxy; none leaves it alone."),
    Field("port", Single(PORT), "Port on which the proxy takes outbound connections."),
    Field(
        "udpPort",
        Single(PORT, optional=True),
        "Port on which the proxy takes UDP, for the same destinations as TCP; null captures no UDP but DNS queries.",
    ),
    Field(
        "cidrs",
        ScalarList(CIDR, MOST_BLOCKS, keyword="*"),
        'Destination blocks that are captured: "*" for all, an empty list for none.',
    ),
    Field(
        "excludeCidrs",
        ScalarList(CIDR, MOST_BLOCKS),
        "Destination blocks that are never captured; wins over cidrs and ports.",
    ),
    Field("ports", ScalarList(PORTS, MOST_PORTS), "Destination ports that are captured whatever cidrs says."),
    Field(
        "excludePorts",
        ScalarList(PORTS, MOST_PORTS),
        "Destination ports that are never captured; wins over cidrs and ports.",
    ),
    Field(
        "groups",
        ScalarList(ID, MOST_GROUPS, keyword="*"),
        'Group ids whose processes are captured: "*" for all; with a list, no other process is.',
    ),
    Field("excludeGroups", ScalarList(ID, MOST_IDS), "Group ids whose processes are never captured; wins over groups."),
    Field(
        "excludeUsers",
        SectionList(Section(UserExclusion, EXCLUDED_USER), MOST_USERS, ("uids",), UserExclusion((IdRange(106, 108),))),
        "Users whose processes are never captured, altogether or on some ports and by one transport.",
    ),
    Field(
        "loopbackCidr",
        Single(LOOPBACK),
        "IPv4 block in 127.0.0.0/8 that counts as the pod's own loopback and stays direct, but for loopbackPorts.",
    ),
    Field(
        "loopbackPorts",
        ScalarList(PORTS, MOST_PORTS),
        "Ports of 127.0.0.1 and ::1 to which the calls of the pod's processes are captured; the rest of loopback stays "
        "direct.",
    ),
    Field(
        "otherwise",
        Single(OTHERWISE),
        "What happens to traffic that is neither captured nor excluded: direct lets it pass, reject refuses it at "
        "once, with a reset for TCP and an ICMP error for all else.",
    ),
)

DNS = (
    Field(
        "capture",
        Single(CAPTURE),
        'Which DNS queries (port 53, UDP and TCP) go to the proxy: "off" for none, resolvers for those to the '
        "resolvers below, all for every one.",
    ),
    Field("port", Single(PORT), "Port on which the proxy answers DNS queries."),
    Field(
        "resolvers",
        ScalarList(ADDRESS, MAX_RESOLVERS),
        "Addresses of the resolvers whose queries are captured; an empty list takes those of the namespace's "
        "resolv.conf.",
    ),
)

NETWORK = (
    Field("interface", Single(INTERFACE), "The interface; a trailing + stands for any rest of the name."),
    Field("cidrs", ScalarList(CIDR, 2, min_items=1), "The network behind it: one block of each family that it has."),
)

INTERFACES = (
    Field(
        "exclude",
        ScalarList(INTERFACE, MOST_INTERFACES),
        "Interfaces whose traffic is left alone in both directions; a trailing + stands for any rest of the name.",
    ),
    Field(
        "guest",
        ScalarList(INTERFACE, MOST_INTERFACES),
        "Interfaces behind which virtual machines live: what enters by them is captured as outbound traffic.",
    ),
    Field(
        "networks",
        SectionList(
            Section(InterfaceNetwork, NETWORK),
            MOST_INTERFACES,
            ("interface", "cidrs"),
            InterfaceNetwork("docker0", (parse_cidr("172.17.0.0/16"),)),
        ),
        "Interfaces with a network of their own, such as a bridge of containers: what enters by them and goes beyond "
        "that network is captured as outbound traffic, all else as inbound traffic.",
    ),
)

PASSTHROUGH = (
    Field(
        "ipv4",
        Single(PASSTHROUGH4),
        "IPv4 address that the proxy binds when it hands a connection to the application without the client's address.",
    ),
    Field("ipv6", Single(PASSTHROUGH6), "The same for IPv6; it is put on the loopback interface."),
)

MARKS = (
    Field("inbound", Single(MARK), "Mark of inbound connections, 32 bits within mask."),
    Field("outbound", Single(MARK), "Mark of outbound connections, 32 bits within mask."),
    Field(
        "mask", Single(MARK), "The bits of a packet's mark that meshnet reads and writes; all others stay as they are."
    ),
)

ROUTING = (
    Field(
        "table",
        Single(TABLE),
        "Number of the routing table that holds the local route for tproxy and the original source.",
    ),
)

NFTABLES = (Field("table", Single(NFT_TABLE), "Name of the table of family inet that the backend nftables writes."),)

FIELDS = (
    Field("name", Single(NAME), "Name of the interception, a DNS label."),
    Field(
        "profile",
        Single(PROFILE),
        "Whose rules the namespace gets: meshnet's own, or exactly those that istio-iptables writes (profiles.md says "
        "where the two differ).",
    ),
    Field(
        "families",
        ScalarList(FAMILY, 2, keyword="auto", min_items=1),
        "Address families that get rules: auto for those that the namespace has, or a list of ipv4 and ipv6.",
    ),
    Field("sidecar", Section(Sidecar, SIDECAR), "How the proxy's own traffic is known, so that it is not captured."),
    Field("inbound", Section(Inbound, INBOUND), "Traffic that enters the pod."),
    Field("outbound", Section(Outbound, OUTBOUND), "Traffic that the pod's processes send."),
    Field("dns", Section(Dns, DNS), "DNS queries of the pod's processes."),
    Field("interfaces", Section(Interfaces, INTERFACES), "Network interfaces with a meaning of their own."),
    Field("passthrough", Section(Passthrough, PASSTHROUGH), "Source addresses that say: this packet has been proxied."),
    Field("marks", Section(Marks, MARKS), "Packet and connection marks, hexadecimal or decimal."),
    Field("routing", Section(Routing, ROUTING), "Policy routing."),
    Field("dropInvalid", Single(BOOL), "Whether packets that conntrack finds invalid are dropped."),
    Field(
        "enrol",
        Single(ENROL),
        "Which connections are captured: new-connections leaves those alone that were open before the rules came; "
        "any-segment looks at each segment, and such a connection breaks when it is taken up in mid-stream.",
    ),
    Field("nftables", Section(Nftables, NFTABLES), "What the backend nftables alone needs to know."),
)

SPEC = Section(Spec, FIELDS)
HEADER = {"apiVersion": API_VERSION, "kind": KIND}
HEAD_SAYS = {
    "apiVersion": "Version of this document's form.",
    "kind": "What the document describes.",
}
