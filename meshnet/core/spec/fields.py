"""Definitions of all spec fields. They drive decoding, serialisation, the JSON Schema and the reference page.

Defaults come from the classes in ``model/spec``, where each attribute is the field's key in snake case.
"""

from __future__ import annotations

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import MAX_RESOLVERS
from meshnet.core.model.ports import parse_port, parse_port_range
from meshnet.core.model.spec import (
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
from meshnet.core.model.value import replace
from meshnet.core.spec import scalars
from meshnet.core.spec.shapes import Field, ScalarList, ScalarType, Section, SectionList, SingleValue

API_VERSION = "meshnet/v1"
KIND = "Interception"
HOST_KIND = "Host"

MAX_CIDRS = 20_000
"""A cloud provider's published address list has about 10,000 CIDRs. Twice as many can be applied in a second."""

MAX_PORTS = 10_000

MAX_IDS = 64
MAX_INTERFACES = 64
MAX_USERS = 64
MAX_PEERS = 1_000
"""The proxy scans the trusted peers for every connection. A typical CDN has about 200 CIDRs."""

MAX_USER_EXCLUSION_ITEMS = 32
"""Limit on the uids and ports in one ``excludeUsers`` entry. Each uid needs a rule for every 15 ports."""

MAX_CGROUPS = 16
MAX_MACS = 16
MAX_REPLY_PORTS = 64

MAX_OWNER_GROUPS = 64
"""As in Istio."""

MAX_GROUPS = 47
"""All ids go into a single rule, at five arguments each. iptables allows 255 arguments per rule (MAX_ARGC in
iptables/xshared.h), and the comment and the longest target need 14 of them."""


def parse_family(text: str) -> int:
    """Return 4 for "ipv4" and 6 for "ipv6". Raises InvalidValue for any other text."""
    parse_family_name = scalars.choice("ipv4", "ipv6")
    return 6 if parse_family_name(text) == "ipv6" else 4


PORT = ScalarType("port", "a port", "80", parse_port)
PORTS = ScalarType("ports", "a port or a range", "9000-9100", parse_port_range)
CIDR = ScalarType("cidr", "a CIDR", "10.0.0.0/8", parse_cidr)
CLIENT = ScalarType("client", 'a CIDR or "node"', "10.0.0.0/8", scalars.parse_source)
ADDRESS = ScalarType("address", "an address", "10.0.0.10", scalars.parse_host_address)
SERVER_ADDRESS = ScalarType("address", "an address", "10.0.0.10", scalars.parse_server_address)
LOOPBACK = ScalarType("loopbackCidr", "a loopback CIDR", "127.0.0.1/32", scalars.parse_loopback_cidr)
PASSTHROUGH4 = ScalarType("passthroughIpv4", "an IPv4 address", "127.0.0.6", scalars.parse_passthrough4)
PASSTHROUGH6 = ScalarType("passthroughIpv6", "an IPv6 address", "::6", scalars.parse_passthrough6)
ID = ScalarType("id", "a user or group id", "1337", scalars.parse_id, allow_quotes=False)
IDS = ScalarType("ids", "an id or a range", "106-108", scalars.parse_id_range, account="user")
UID = replace(ID, account="user")
GID = replace(ID, account="group")
USER = ScalarType("user", "a uid, a range or a user name", "www-data", scalars.parse_user)
GROUP = ScalarType("group", "a gid, a range or a group name", "staff", scalars.parse_group)
CGROUP = ScalarType("cgroup", "a cgroup path", "system.slice/app.service", scalars.parse_cgroup, max_length=255)
MAC = ScalarType("mac", "a MAC address", "02:00:00:00:00:01", scalars.parse_mac)
MARK = ScalarType("mark", "a mark", "0x539", scalars.parse_mark)
TABLE = ScalarType("table", "a routing table", "133", scalars.parse_route_table, allow_quotes=False)
BOOL = ScalarType("flag", "true or false", "true", scalars.parse_bool, allow_quotes=False)
NAME = ScalarType("name", "a name", "nginx", scalars.parse_name)
INTERFACE = ScalarType("interface", "an interface name", "eth0", scalars.parse_interface)
FAMILY = ScalarType("family", "a family", "ipv4", parse_family)
INBOUND_MODE = ScalarType("inboundMode", "a mode", "tproxy", scalars.choice("redirect", "tproxy", "none"))
OUTBOUND_MODE = ScalarType("outboundMode", "a mode", "redirect", scalars.choice("redirect", "tproxy", "none"))
CONNECT_TO = ScalarType("connectTo", "a keyword", "loopback", scalars.choice("original", "loopback"))
OTHERWISE = ScalarType("otherwise", "a keyword", "reject", scalars.choice("direct", "reject"))
PROFILE = ScalarType("profile", "a profile", "istio", scalars.choice("meshnet", "istio"))
TRANSPORT = ScalarType("transport", "a transport", "tcp", scalars.choice("tcp", "udp", "all"))
ENROL = ScalarType("enrol", "a keyword", "new-connections", scalars.choice("new-connections", "any-segment"))
NFT_TABLE = ScalarType("nftTable", "a table name", "meshnet", scalars.parse_nft_table)
CLIENT_ADDRESS = ScalarType(
    "clientAddress", "a keyword", "proxy-protocol", scalars.choice("connection", "proxy-protocol", "x-forwarded-for")
)
CAPTURE = ScalarType("dnsCapture", "a capture mode", "resolvers", scalars.choice("off", "resolvers", "all"))

SIDECAR = (
    Field(
        "uids",
        ScalarList(UID, MAX_IDS),
        "User ids of the proxy. Any process with one of them bypasses the outbound proxy and DNS capture.",
    ),
    Field(
        "gids",
        ScalarList(GID, MAX_IDS),
        "Group ids of the proxy. Any process with one of them as its primary group counts as the proxy too.",
    ),
    Field(
        "mark",
        SingleValue(MARK, optional=True),
        "A packet mark that also identifies the proxy, which sets it with SO_MARK. Must fit in marks.mask.",
    ),
)

INBOUND = (
    Field(
        "mode",
        SingleValue(INBOUND_MODE),
        'How inbound traffic reaches the proxy. "redirect" rewrites the destination address, "tproxy" preserves it, '
        'and "none" disables inbound interception. The application can see its client in both modes.',
    ),
    Field(
        "port",
        SingleValue(PORTS),
        "The proxy's port for inbound connections. In redirect mode it can be a range, such as 15006-15009.",
    ),
    Field(
        "ports",
        ScalarList(PORTS, MAX_PORTS, keyword="*"),
        'Destination ports to intercept. Use "*" for all, or [] for none.',
    ),
    Field(
        "excludePorts",
        ScalarList(PORTS, MAX_PORTS),
        "Destination ports to exclude from interception. Takes precedence over inbound.ports.",
    ),
    Field(
        "excludeSources",
        ScalarList(CLIENT, MAX_CIDRS),
        'Client CIDRs to exclude from interception. The keyword "node" means the addresses that the node uses to '
        "connect to the pod, for example for kubelet probes.",
    ),
    Field(
        "tunnelPort",
        SingleValue(PORT, optional=True),
        "The port on which the proxy accepts tunnels from other sidecars, as Istio's does. "
        "The meshnet profile never intercepts it. Use null for none.",
    ),
    Field(
        "originalSource",
        SingleValue(BOOL),
        "Whether the application sees the client's address. If false, it sees passthrough.ipv4 or passthrough.ipv6.",
    ),
    Field(
        "connectTo",
        SingleValue(CONNECT_TO),
        'The address at which the proxy reaches the application. "original" is the address that the client connected '
        'to. "loopback" is 127.0.0.1 or ::1, for applications that listen only on localhost. It requires an explicit '
        "inbound.ports list.",
    ),
    Field(
        "ownPod",
        SingleValue(BOOL),
        "Whether the proxy's calls to its own pod's address, as for a Service, go through the inbound listener. Set it "
        "to false if the proxy connects to the application with neither the mark nor the passthrough address, or "
        "every inbound connection loops.",
    ),
    Field(
        "clientAddress",
        SingleValue(CLIENT_ADDRESS),
        'Where the proxy gets the client address from. "connection" uses the TCP peer address. Behind a load balancer, '
        'use "proxy-protocol" or "x-forwarded-for" to read the address from that header.',
    ),
    Field(
        "trustedPeers",
        ScalarList(CIDR, MAX_PEERS),
        "CIDRs of the load balancers. The header selected by clientAddress is only trusted from these peers.",
    ),
    Field(
        "udpPort",
        SingleValue(PORTS, optional=True),
        "The proxy's port for inbound UDP. If null, UDP is not intercepted. In redirect mode it can be a range, with "
        "one port for each port in inbound.udpPorts.",
    ),
    Field(
        "udpPorts",
        ScalarList(PORTS, MAX_PORTS, keyword="*"),
        'Destination ports to intercept if inbound.udpPort is set. Use "*" for all.',
    ),
    Field(
        "validationPort",
        SingleValue(PORT, optional=True),
        "A port for testing that the rules are loaded. The proxy user's connections to it on 127.0.0.6 or ::6 are "
        "redirected to inbound.port. A pod with Istio's istio-validation container needs 15002, or it never starts. "
        "That value also makes some exclusions work as in Istio. For example, outbound.excludeCidrs then no longer "
        "exempts DNS queries.",
    ),
    Field(
        "refuseClosedPorts",
        SingleValue(BOOL),
        "Whether an intercepted TCP connection is refused if no application listens on its address and port. If false, "
        "the proxy accepts it first, so a TCP health check passes while the application is down.",
    ),
)

EXCLUDED_USER = (
    Field("uids", ScalarList(IDS, MAX_USER_EXCLUSION_ITEMS, min_items=1), "User ids to exclude."),
    Field(
        "ports",
        ScalarList(PORTS, MAX_USER_EXCLUSION_ITEMS, keyword="*", min_items=1),
        'Destination ports to exclude, or "*" for all.',
    ),
    Field(
        "transport",
        SingleValue(TRANSPORT),
        "Transport protocol to exclude.",
    ),
)

OUTBOUND = (
    Field(
        "mode",
        SingleValue(OUTBOUND_MODE),
        'How outbound traffic reaches the proxy. "redirect" rewrites the destination address, "tproxy" preserves it, '
        'and "none" disables outbound interception.',
    ),
    Field("port", SingleValue(PORT), "The proxy's port for outbound connections."),
    Field(
        "udpPort",
        SingleValue(PORT, optional=True),
        "The proxy's port for outbound UDP, which is intercepted for the same destinations as TCP. If null, UDP is not "
        "intercepted, except by DNS capture.",
    ),
    Field(
        "cidrs",
        ScalarList(CIDR, MAX_CIDRS, keyword="*"),
        'Destination CIDRs to intercept. Use "*" for all, or [] for none.',
    ),
    Field(
        "excludeCidrs",
        ScalarList(CIDR, MAX_CIDRS),
        "Destination CIDRs to exclude from interception. Takes precedence over outbound.cidrs and outbound.ports.",
    ),
    Field(
        "ports",
        ScalarList(PORTS, MAX_PORTS),
        "Destination ports to intercept even if the address is not in outbound.cidrs. To intercept only these ports, "
        "also set outbound.cidrs to [].",
    ),
    Field(
        "excludePorts",
        ScalarList(PORTS, MAX_PORTS),
        "Destination ports to exclude from interception. Takes precedence over outbound.cidrs and outbound.ports.",
    ),
    Field(
        "groups",
        ScalarList(GID, MAX_OWNER_GROUPS, keyword="*"),
        'Intercept only processes with one of these group ids. Use "*" for all.',
    ),
    Field(
        "excludeGroups",
        ScalarList(GID, MAX_IDS),
        "Group ids to exclude from interception. Takes precedence over outbound.groups.",
    ),
    Field(
        "excludeUsers",
        SectionList(Section(UserExclusion, EXCLUDED_USER), MAX_USERS, ("uids",), UserExclusion((IdRange(106, 108),))),
        "Users to exclude from interception, optionally only for certain ports or one transport protocol.",
    ),
    Field(
        "loopbackCidr",
        SingleValue(LOOPBACK),
        "The part of 127.0.0.0/8 that stays direct even if outbound.cidrs lists 127.0.0.0/8. Only loopbackPorts "
        "intercepts it.",
    ),
    Field(
        "loopbackPorts",
        ScalarList(PORTS, MAX_PORTS),
        "Ports on 127.0.0.1 and ::1 to intercept. Other loopback traffic bypasses the proxy.",
    ),
    Field(
        "otherwise",
        SingleValue(OTHERWISE),
        'What happens to traffic that is neither intercepted nor excluded. "direct" lets it through, and "reject" '
        "blocks it immediately with a TCP reset or an ICMP error.",
    ),
    Field(
        "users",
        ScalarList(USER, MAX_GROUPS, keyword="*"),
        'Intercept only processes of these users. Use "*" for all, or [] to intercept only guests.',
    ),
    Field(
        "cgroups",
        ScalarList(CGROUP, MAX_CGROUPS, keyword="*"),
        'Intercept only processes in or below these cgroups. Use "*" for all.',
    ),
    Field(
        "originalSource",
        SingleValue(BOOL),
        "On a gateway: whether the server sees a guest's address instead of the proxy's. Implies routing.returnPath.",
    ),
    Field(
        "originalPort",
        SingleValue(BOOL),
        "Whether the server also sees the guest's TCP port. Requires originalSource and tproxy mode.",
    ),
)

DNS = (
    Field(
        "capture",
        SingleValue(CAPTURE),
        'Which DNS queries (port 53, UDP and TCP) go to the proxy. "all" captures every query, "resolvers" captures '
        'only queries to the servers in dns.resolvers, and "off" disables DNS capture.',
    ),
    Field("port", SingleValue(PORT), "The proxy's port for DNS queries."),
    Field(
        "resolvers",
        ScalarList(ADDRESS, MAX_RESOLVERS),
        "Queries to these DNS servers are captured. If empty, the servers in the namespace's resolv.conf are used.",
    ),
)

NETWORK = (
    Field("interface", SingleValue(INTERFACE), "Interface name. A trailing + matches any suffix."),
    Field(
        "cidrs", ScalarList(CIDR, 2, min_items=1), "The interface's subnet, with at most one CIDR per address family."
    ),
)

INTERFACES = (
    Field(
        "exclude",
        ScalarList(INTERFACE, MAX_INTERFACES),
        "Interfaces to exclude from interception in both directions. A trailing + matches any suffix.",
    ),
    Field(
        "guest",
        ScalarList(INTERFACE, MAX_INTERFACES),
        "Interfaces that lead to virtual machines. Traffic arriving on them is intercepted as outbound traffic.",
    ),
    Field(
        "networks",
        SectionList(
            Section(InterfaceNetwork, NETWORK),
            MAX_INTERFACES,
            ("interface", "cidrs"),
            InterfaceNetwork("docker0", (parse_cidr("172.17.0.0/16"),)),
        ),
        "Interfaces with an attached subnet, such as a container bridge. Traffic arriving on them is intercepted as "
        "outbound if its destination is outside the subnet, and as inbound otherwise.",
    ),
)

PASSTHROUGH = (
    Field(
        "ipv4",
        SingleValue(PASSTHROUGH4),
        "The proxy's IPv4 source address for connections to the application, unless it uses the client's address. "
        "Some servers trust all of 127.0.0.0/8. For those, use an address that no host has, such as 192.0.2.6. meshnet "
        "adds it to the loopback interface, and drops packets that carry it on any other interface.",
    ),
    Field(
        "ipv6",
        SingleValue(PASSTHROUGH6),
        "The same for IPv6, which has no loopback range. meshnet adds this address to the loopback interface.",
    ),
)

MARKS = (
    Field(
        "inbound",
        SingleValue(MARK),
        "Routes a packet to the proxy, through routing.table. For originalSource, the proxy sets it on its connection "
        "to the application. Must fit in marks.mask if tproxy or originalSource is used.",
    ),
    Field(
        "outbound",
        SingleValue(MARK),
        "Used only inside the rules, by inbound.mode tproxy and outbound.otherwise reject. Must fit in marks.mask if "
        "either is used.",
    ),
    Field(
        "mask",
        SingleValue(MARK),
        "The bits of a packet's mark that meshnet reads and writes. Other bits are preserved.",
    ),
    Field(
        "connection",
        SingleValue(MARK),
        "Used only inside the rules, by outbound.mode tproxy, routing.replyMacs and "
        "inbound.refuseClosedPorts. Must fit in marks.mask if one of them is used.",
    ),
)

ROUTING = (
    Field(
        "table",
        SingleValue(TABLE),
        "The routing table that delivers packets with marks.inbound locally, for tproxy and inbound.originalSource.",
    ),
    Field(
        "returnPath",
        SingleValue(BOOL),
        "For a front proxy on this host that connects from its clients' addresses, as nginx does with proxy_bind "
        "transparent: whether to deliver the backend servers' replies to it.",
    ),
    Field(
        "replyVia",
        ScalarList(ADDRESS, 2),
        "On a backend server: the addresses of a front proxy on the same link, one for each family. Replies are "
        "routed through it.",
    ),
    Field(
        "replyPorts",
        ScalarList(PORTS, MAX_REPLY_PORTS),
        "The backend server's TCP and UDP ports whose replies go to routing.replyVia.",
    ),
    Field(
        "replyMacs",
        ScalarList(MAC, MAX_MACS),
        "The front proxy's MAC addresses. If set, only connections from them are answered through the proxy, so "
        "direct clients keep working.",
    ),
    Field("replyTable", SingleValue(TABLE), "Routing table for the route to routing.replyVia."),
)

NFTABLES = (Field("table", SingleValue(NFT_TABLE), "Name of the inet table that the nftables backend creates."),)

FIELDS = (
    Field("name", SingleValue(NAME), "Name of the spec."),
    Field(
        "profile",
        SingleValue(PROFILE),
        "Which rules to generate: meshnet's own, or exactly the rules of istio-iptables.",
    ),
    Field(
        "families",
        ScalarList(FAMILY, 2, keyword="auto", min_items=1),
        'Address families to generate rules for. Use "auto" to detect them from the namespace.',
    ),
    Field("sidecar", Section(Sidecar, SIDECAR), "Identifies the proxy's own traffic, so that it is not intercepted."),
    Field("inbound", Section(Inbound, INBOUND), "Traffic that enters the pod."),
    Field("outbound", Section(Outbound, OUTBOUND), "Traffic that the pod's processes send."),
    Field("dns", Section(Dns, DNS), "DNS queries from the pod's processes."),
    Field("interfaces", Section(Interfaces, INTERFACES), "Network interfaces that need special handling."),
    Field(
        "passthrough",
        Section(Passthrough, PASSTHROUGH),
        "The addresses from which the proxy connects to the application, if it doesn't use the client's.",
    ),
    Field(
        "marks",
        Section(Marks, MARKS),
        "Packet and connection marks. Change them if another program in the pod uses the same bits.",
    ),
    Field("routing", Section(Routing, ROUTING), "Policy routing."),
    Field(
        "dropInvalid",
        SingleValue(BOOL),
        "Whether to drop arriving packets whose conntrack state is INVALID. In redirect mode, such a packet can reset "
        "a connection.",
    ),
    Field(
        "enrol",
        SingleValue(ENROL),
        'How to treat connections that were open before the rules were applied. With "new-connections", they continue '
        'without the proxy. With "any-segment", they are intercepted mid-stream, which breaks them.',
    ),
    Field("nftables", Section(Nftables, NFTABLES), "Settings for the nftables backend."),
)

SPEC = Section(Spec, FIELDS)
HEADER = {"apiVersion": API_VERSION, "kind": KIND}
HEADER_DESCRIPTIONS = {
    "apiVersion": "Version of the spec format.",
    "kind": "Type of the document.",
}
