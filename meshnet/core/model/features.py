"""What each feature needs from the kernel and the tools.

``apply`` chooses a backend with this table, errors name modules from it, and docs/reference/requirements.md shows it.
A new kind of match or target needs one row in ``RULE_FEATURES``, or its class name in an existing one.
"""

from __future__ import annotations

from meshnet.core.model.value import rare_value

Version = tuple[int, ...]


@rare_value
class Needs:
    """The kernel modules and the versions that a feature requires.

    ``modules`` and ``ipv6_modules`` are names, separated by spaces. The versions are the oldest that work.
    """

    modules: str = ""
    ipv6_modules: str = ""
    linux: Version = ()
    tool: Version = ()


@rare_value
class RuleFeature:
    """Something that rules use. ``legacy`` replaces ``iptables`` for iptables-legacy and libiptc.

    ``parts`` are the class names of its matches and targets, the kinds of a ``Translate``, or the name of a table.
    """

    name: str
    parts: str
    nftables: Needs
    iptables: Needs
    legacy: Needs | None = None

    def needs(self, backend: str) -> Needs:
        if backend == "nftables":
            return self.nftables
        return self.iptables if backend == "iptables-nft" else self.legacy or self.iptables


@rare_value
class CommandFeature:
    """Something that commands use, whatever the backend."""

    name: str
    modules: str
    commands: str


NOTHING = Needs()

ANY_RULE = RuleFeature(
    "any rule",
    "",
    Needs("nf_tables", linux=(5, 10), tool=(0, 9, 7)),  # for comments on tables
    Needs("nf_tables nft_compat xt_comment", linux=(5, 3), tool=(1, 8)),  # Linux 5.3 has pidfd_open
    Needs("ip_tables xt_comment", "ip6_tables", linux=(5, 3), tool=(1, 8)),
)
TABLE_FEATURES = (
    RuleFeature(
        "the nat table", "nat", Needs("nft_chain_nat"), Needs("nft_chain_nat"), Needs("iptable_nat", "ip6table_nat")
    ),
    RuleFeature("the mangle table", "mangle", NOTHING, NOTHING, Needs("iptable_mangle", "ip6table_mangle")),
    RuleFeature("the raw table", "raw", NOTHING, NOTHING, Needs("iptable_raw", "ip6table_raw")),
    RuleFeature("the filter table", "filter", NOTHING, NOTHING, Needs("iptable_filter", "ip6table_filter")),
)
LONG_LISTS = RuleFeature("long lists", "", NOTHING, Needs("ip_set ip_set_hash_net ip_set_bitmap_port xt_set"))
RULE_FEATURES = (
    RuleFeature(
        "addresses and interfaces",
        "Address IcmpType Interface Protocol Accept Drop Jump Return HideAddress",
        NOTHING,
        NOTHING,
    ),
    RuleFeature("ports and TCP flags", "Port TcpFlags", NOTHING, Needs("xt_tcpudp xt_multiport")),
    RuleFeature("users and groups", "Owner", NOTHING, Needs("xt_owner")),
    RuleFeature("cgroups", "InCgroup", Needs("nft_socket", linux=(5, 13), tool=(0, 9, 9)), Needs("xt_cgroup")),
    RuleFeature("MAC addresses", "FromMac", NOTHING, Needs("xt_mac")),
    RuleFeature("local addresses", "AddressType", Needs("nft_fib_inet"), Needs("xt_addrtype")),
    RuleFeature("socket lookups", "HasSocket", Needs("nft_socket"), Needs("xt_socket")),
    RuleFeature("packet marks", "HasMark SetMark", NOTHING, Needs("xt_mark")),
    RuleFeature("connection states", "Conntrack NotAssured RestoreAddress", Needs("nft_ct"), Needs("xt_conntrack")),
    RuleFeature(
        "connection marks",
        "HasConnectionMark SetConnectionMark SaveMark RestoreMark",
        Needs("nft_ct"),
        Needs("xt_connmark"),
    ),
    RuleFeature("connection labels", "HasLabel SetLabel", Needs("nft_ct"), Needs("xt_connlabel")),
    RuleFeature("conntrack zones", "Track", Needs("nft_ct"), Needs("xt_CT")),
    RuleFeature("REDIRECT", "REDIRECT", Needs("nft_redir"), Needs("xt_REDIRECT")),
    RuleFeature("TPROXY", "Tproxy", Needs("nft_tproxy"), Needs("xt_TPROXY")),
    RuleFeature("DNAT", "DNAT", Needs("nft_nat"), Needs("xt_nat")),
    # nft 0.9.8 can't translate only a port in an inet table, and 1.0.6 can. Versions between them are tried.
    RuleFeature("NAT of only a port", "SNAT KeepDestination", Needs("nft_nat", tool=(1, 0, 6)), Needs("xt_nat")),
    RuleFeature("MASQUERADE", "MASQUERADE", Needs("nft_masq"), Needs("xt_MASQUERADE")),
    RuleFeature("rejecting", "Reject", Needs("nft_reject_inet"), Needs("ipt_REJECT", "ip6t_REJECT")),
    RuleFeature("events for refused packets", "Log", Needs("nft_log nfnetlink_log"), Needs("xt_NFLOG nfnetlink_log")),
    RuleFeature("MSS clamping", "ClampMss", NOTHING, Needs("xt_TCPMSS")),
    LONG_LISTS,
    RuleFeature("real addresses for names", "Admitted", NOTHING, Needs("ip_set ip_set_hash_ip xt_set")),
)

SOCKET_LISTS = CommandFeature(
    "listing sockets", "inet_diag tcp_diag udp_diag", "`run`. Other commands read `/proc/net` instead"
)
CONNECTION_LISTS = CommandFeature(
    "listing connections", "nf_conntrack_netlink", "`doctor`, `remove --drain`, and changes that affect open flows"
)
VETH = CommandFeature("veth pairs", "veth", "`verify`, `run`, `demo` and `lab`")
BRIDGES = CommandFeature("bridges", "bridge", "`lab`")
INGRESS = CommandFeature("probing an interface in use", "sch_ingress cls_u32 act_mirred", "`verify`")
TRACING = CommandFeature("tracing", "nf_tables nfnetlink_log", "`trace` and `verify`")
TIMEOUTS = CommandFeature("conntrack's timeouts", "nfnetlink_cttimeout", "`meshnet-init`, for half-closed connections")
COMMAND_FEATURES = (SOCKET_LISTS, CONNECTION_LISTS, TIMEOUTS, VETH, BRIDGES, INGRESS, TRACING)


def format_version(version: Version) -> str:
    return ".".join(map(str, version))
