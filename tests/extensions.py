"""One row for each form of every match and target in ``core/rules/extensions``, with its iptables and nft syntax.

tests/unit/core/rules/test_extensions.py renders and parses each row. tests/netns/core/test_extensions.py loads it with
the real tools and parses their output.
"""

from __future__ import annotations

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.rules.extensions.addresses import Address, destination, source
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel
from meshnet.core.rules.extensions.connmark import HasConnectionMark, RestoreMark, SaveMark, SetConnectionMark
from meshnet.core.rules.extensions.conntrack import Conntrack, NotAssured, in_direction, in_state
from meshnet.core.rules.extensions.fragment import Fragment
from meshnet.core.rules.extensions.hashlimit import HashLimit
from meshnet.core.rules.extensions.icmp import IcmpType
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.log import Log
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.mark import HasMark, SetMark
from meshnet.core.rules.extensions.nat import KeepDestination, Translate
from meshnet.core.rules.extensions.owner import Owner, SocketExists, not_owned_by, user
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import TCP, Protocol
from meshnet.core.rules.extensions.reject import PROHIBITED, RESET, Reject
from meshnet.core.rules.extensions.set_address import HideAddress, RestoreAddress
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import INITIAL_SYN, NOT_INITIAL_SYN, TcpFlags
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.track import Track, zone
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return

PRIVATE_NETWORK, LOOPBACK = [parse_cidr("10.0.0.0/8")], [parse_cidr("127.0.0.1")]

MATCHES = [
    # match, iptables syntax, nft syntax ("" if the tool cannot express it)
    (TCP, "-p tcp", "meta l4proto tcp"),
    (Protocol((17,), negated=True), "! -p udp", "meta l4proto != udp"),
    (Protocol((6, 17)), "", "meta l4proto { tcp, udp }"),
    (source(PRIVATE_NETWORK), "-s 10.0.0.0/8", "ip saddr 10.0.0.0/8"),
    (destination(LOOPBACK, negated=True), "! -d 127.0.0.1/32", "ip daddr != 127.0.0.1"),
    (
        Address("destination", ((10 << 24 | 1, 10 << 24 | 9),)),
        "-m iprange --dst-range 10.0.0.1-10.0.0.9",
        "ip daddr 10.0.0.1-10.0.0.9",
    ),
    (Interface("in", ("eth+",)), "-i eth+", 'iifname "eth*"'),
    (Interface("out", ("lo",), negated=True), "! -o lo", 'oifname != "lo"'),
    (Port("destination", ((80, 80),)), "-m tcp --dport 80", "tcp dport 80"),
    (Port("source", ((1000, 65535),), negated=True), "-m tcp ! --sport 1000:65535", "tcp sport != 1000-65535"),
    (Port("destination", ((53, 53), (3000, 5000))), "-m multiport --dports 53,3000:5000", ""),
    (Port("either", ((1, 1),), negated=True), "-m multiport ! --ports 1", ""),
    (INITIAL_SYN, "-m tcp --tcp-flags FIN,SYN,RST,ACK SYN", "tcp flags & (fin | syn | rst | ack) == syn"),
    (NOT_INITIAL_SYN, "-m tcp ! --tcp-flags FIN,SYN,RST,ACK SYN", "tcp flags & (fin | syn | rst | ack) != syn"),
    (
        HashLimit("calls", 5, "sec", modes=("srcip", "dstport")),
        "-m hashlimit --hashlimit-upto 5/sec --hashlimit-burst 5 --hashlimit-mode srcip,dstport --hashlimit-name calls",
        "",
    ),
    (
        HashLimit("all", 90, "min", above=True, burst=7),
        "-m hashlimit --hashlimit-above 90/min --hashlimit-burst 7 --hashlimit-name all",
        "",
    ),
    (TcpFlags(2, 0), "-m tcp --tcp-flags SYN NONE", ""),
    (user(5), "-m owner --uid-owner 5", "meta skuid 5"),
    (Owner("gid", ((106, 108),)), "-m owner --gid-owner 106-108", "meta skgid 106-108"),
    (not_owned_by(user(5)), "-m owner ! --uid-owner 5", ""),
    (Owner("uid", ((5, 5),), negated=True), "", "meta skuid != 5"),
    (Owner("gid", ((7, 7),), groups=True), "-m owner --gid-owner 7 --suppl-groups", ""),
    (SocketExists(), "-m owner --socket-exists", ""),
    (HasMark((0x539,)), "-m mark --mark 0x539", "meta mark 0x539"),
    (HasMark((1,), 0xFF, negated=True), "-m mark ! --mark 0x1/0xff", "meta mark & 0xff != 0x1"),
    (HasLabel(49), '-m connlabel --label "49"', "ct label 49"),
    (HasConnectionMark((0x539,), 0xFFF), "-m connmark --mark 0x539/0xfff", "ct mark & 0xfff == 0x539"),
    (in_state("RELATED", "ESTABLISHED"), "-m conntrack --ctstate RELATED,ESTABLISHED", "ct state established,related"),
    (in_state("NEW", negated=True), "-m conntrack ! --ctstate NEW", "ct state != new"),
    (
        in_state("INVALID", "NEW", negated=True),
        "-m conntrack ! --ctstate INVALID,NEW",
        "ct state & (invalid | new) == 0",
    ),
    (NotAssured(), "-m conntrack ! --ctstatus ASSURED", "ct status & assured == 0"),
    (in_state("DNAT"), "-m conntrack --ctstate DNAT", ""),
    (Conntrack(frozenset(("DNAT",)), tracked_only=True), "", "ct status dnat"),
    (Conntrack(frozenset(("DNAT",)), negated=True, tracked_only=True), "", "ct status & dnat == 0"),
    (in_direction("REPLY"), "-m conntrack --ctdir REPLY", "ct direction reply"),
    (
        Conntrack(frozenset(("DNAT",)), negated=True, direction="REPLY"),
        "-m conntrack ! --ctstate DNAT --ctdir REPLY",
        "",
    ),
    (HasSocket(), "-m socket", ""),
    (HasSocket(transparent=True), "-m socket --transparent", ""),
    (HasSocket(transparent=True, wildcard=True), "-m socket --transparent --nowildcard", "socket transparent 1"),
    (HasSocket(wildcard=True), "-m socket --nowildcard", "socket transparent <= 1"),
    (
        AddressType("destination", ("LOCAL",), negated=True),
        "-m addrtype ! --dst-type LOCAL",
        "fib daddr type != local",
    ),
    (AddressType("source", ("LOCAL",), limit_iface="in"), "-m addrtype --src-type LOCAL --limit-iface-in", ""),
    (AddressType("destination", ("BROADCAST",)), "-m addrtype --dst-type BROADCAST", "fib daddr type broadcast"),
    (FromMac("02:00:00:00:00:0a"), "-m mac --mac-source 02:00:00:00:00:0a", "ether saddr 02:00:00:00:00:0a"),
    (InSet("test_set", ("dst",), negated=True), "-m set ! --match-set test_set dst", ""),
    (Fragment(), "-f", ""),
]
"""Ports and flags require ``-p tcp``, and all rules are IPv4."""

ICMP = [
    (4, IcmpType((8,)), "-m icmp --icmp-type 8", "icmp type 8"),
    (4, IcmpType((3,), (4, 4)), "-m icmp --icmp-type 3/4", ""),
    (6, IcmpType((128,), negated=True), "-m icmp6 ! --icmpv6-type 128", "icmpv6 type != 128"),
    (6, IcmpType((135, 136)), "", "icmpv6 type { 135, 136 }"),
]

TARGETS = [
    # target, a table that allows it, iptables syntax, nft syntax
    (Accept(), "mangle", "-j ACCEPT", "accept"),
    (Drop(), "mangle", "-j DROP", "drop"),
    (Return(), "mangle", "-j RETURN", "return"),
    (Reject(RESET), "filter", "-j REJECT --reject-with tcp-reset", "reject with tcp reset"),
    (
        Reject(PROHIBITED),
        "filter",
        "-j REJECT --reject-with icmp-admin-prohibited",
        "reject with icmpx type admin-prohibited",
    ),
    (Jump("other_chain"), "mangle", "-j other_chain", "jump other_chain"),
    (Jump("other_chain", goto=True), "mangle", "-g other_chain", "goto other_chain"),
    (
        SetMark(0x539, 0xFFF),
        "mangle",
        "-j MARK --set-xmark 0x539/0xfff",
        "meta mark set meta mark & 0xfffff000 | 0x539",
    ),
    (SetMark(0x539), "mangle", "-j MARK --set-xmark 0x539/0xffffffff", "meta mark set 0x539"),
    (SetMark(4, 0), "mangle", "-j MARK --set-xmark 0x4/0x0", "meta mark set meta mark & 0xffffffff ^ 0x4"),
    (
        SetConnectionMark(1, 3),
        "mangle",
        "-j CONNMARK --set-xmark 0x1/0x3",
        "ct mark set ct mark & 0xfffffffc | 0x1",
    ),
    (SetLabel(49), "mangle", '-m connlabel --label "49" --set', "ct label set 49"),
    (SaveMark(0xFFF, 0xFFF), "mangle", "-j CONNMARK --save-mark --nfmask 0xfff --ctmask 0xfff", ""),
    (RestoreMark(FULL_MASK, 0xFF), "mangle", "-j CONNMARK --restore-mark --nfmask 0xffffffff --ctmask 0xff", ""),
    (zone(2), "raw", "-j CT --zone 2", ""),
    (Track(original_zone=2, reply_zone=2, overrides_notrack=True), "raw", "", "ct zone set 2"),
    (Track(original_zone=3), "raw", "-j CT --zone-orig 3", ""),
    (Track(original_zone=3, overrides_notrack=True), "raw", "", "ct original zone set 3"),
    (Track(notrack=True), "raw", "-j CT --notrack", "notrack"),
    (
        Translate("REDIRECT", ports=(15006, 15009)),
        "nat",
        "-j REDIRECT --to-ports 15006-15009",
        "redirect to :15006-15009",
    ),
    (HideAddress("source"), "mangle", "", "ip saddr set 127.0.0.1"),
    (RestoreAddress("destination", "reply"), "mangle", "", "ip daddr set ct reply ip saddr"),
    (KeepDestination(), "nat", "-j DNAT --to-destination :1-65535", "dnat to :1-65535"),
    (
        Translate("DNAT", (10 << 24 | 1, 10 << 24 | 1), (80, 90)),
        "nat",
        "-j DNAT --to-destination 10.0.0.1:80-90",
        "",
    ),
    (
        Tproxy(15006, 0, 0x539, 0xFFF),
        "mangle",
        "-j TPROXY --on-port 15006 --on-ip 0.0.0.0 --tproxy-mark 0x539/0xfff",
        "",
    ),
    (
        Tproxy(15006, 0, 0x539, 0xFFF, continue_if_no_socket=True),
        "mangle",
        "",
        "tproxy to :15006 meta mark set meta mark & 0xfffff000 | 0x539 accept",
    ),
    (
        Log("in.a", 1337, 20),
        "mangle",
        "-j NFLOG --nflog-prefix in.a --nflog-group 1337 --nflog-size 20",
        'log prefix "in.a" snaplen 20 group 1337',
    ),
]
"""REDIRECT, DNAT, TPROXY and REJECT require ``-p tcp``."""

NEED_TCP = (Port, TcpFlags, HasSocket, KeepDestination, Translate, Tproxy, Reject)
ROWS = [(4, match, iptables, nft) for match, iptables, nft in MATCHES] + ICMP


def required_matches(extension, family=4):
    """Return the protocol match that must accompany this match or target, if any."""
    if type(extension).__name__ == "IcmpType":
        return (Protocol((1 if family == 4 else 58,)),)
    return (TCP,) if isinstance(extension, NEED_TCP) else ()
