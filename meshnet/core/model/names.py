"""The names and numbers that meshnet writes to a namespace, and why each was chosen.

meshnet tags everything it creates: chains with a name prefix, rules with a comment, and policy rules and routes with a
protocol number. Removal relies only on these tags, so it does not need the original spec.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

CHAIN_PREFIX = "MESHNET_"
"""Prefix of managed chains. A test checks that every chain name fits the iptables limit of 28 bytes."""

LAST_NAT_CHAIN = f"{CHAIN_PREFIX}LAST"
PROXY_ZONE_CHAIN = f"{CHAIN_PREFIX}ZONE"
RECORD_CHAIN = f"{CHAIN_PREFIX}RECORD"
NFT_RECORD_CHAIN = "meshnet_record"
"""Gives the datagrams of a ``Host``'s proxy their conntrack zone, after other programs' NOTRACK rules."""

ISTIO_PREFIX = "ISTIO_"
"""Prefix of the istio profile's chains, which have the same names as in istio-iptables.

meshnet manages these chains in a table if one of their rules has a meshnet comment. Otherwise another tool created
them, and they are only removed on request."""

ISTIO_TABLES = ("istio-proxy-nat", "istio-proxy-mangle", "istio-proxy-raw")
"""The ``inet`` tables that Istio creates in native nftables mode (istio/istio, tools/istio-nftables). Ambient mode
uses different names."""

# Chains that identify Istio's ambient mode (istio/istio, cni/pkg/iptables). Its agent also creates an ISTIO_OUTPUT
# chain, but istio-iptables never creates these two. meshnet never manages them.
AMBIENT_POD_CHAIN = "ISTIO_PRERT"
AMBIENT_NODE_CHAIN = "ISTIO_POSTRT"

COMMENT_PREFIX = "meshnet:"
"""Managed rules have the comment ``meshnet:<rule-id>``. The id links a rule to its compiler pass and spec line."""

NFT_TABLE = "meshnet"
"""Default name of meshnet's nftables table, in the ``inet`` family."""

NFT_TABLE_COMMENT = "meshnet:table"
"""The comment that marks an nftables table as managed, regardless of its name."""

ROUTE_PROTOCOL = 109
"""rtm_protocol of managed policy rules and routes. Routing daemons use 8-20, 42 and 186-192 (linux/rtnetlink.h)."""

KERNEL_PROTOCOL = 2
"""RTPROT_KERNEL, which meshnet uses instead under systemd: systemd-networkd deletes entries with any other protocol."""

RULE_PRIORITY = 109
"""Priority of meshnet's policy rule. It comes after ``local`` (0) but before the source rules of multi-network plugins
(512 and up), VRFs (1000) and ``main`` (32766). Any of those could send a reply out of eth0 instead of to the proxy."""

ROUTE_TABLE = 133
"""Default table for the ``local`` route. Sidecar injectors use the same number, so firewalls already allow for it."""

REPLY_TABLE = 134
"""Default table for a backend's route to its front proxy."""

LINK_TABLES = range(10900, 10908)
"""One table for each of ``routing.replyInterfaces``."""

FALLBACK_PRIORITY = 32877
"""For a policy rule that counts only if ``main`` and ``default`` (32767) have no route."""

TABLE_MARKERS = {4: "0.0.0.109", 6: "::109"}
"""A local route to this unused address claims any other table, if the routes in it have KERNEL_PROTOCOL."""

NEXT_HOP_BASE = 1_090_000_000
"""The id of a nexthop object is this number plus a 16-bit checksum."""

ROUTE_LOCALNET = "net.ipv4.conf.all.route_localnet"
"""The sysctl that allows routing 127.0.0.0/8 via interfaces other than ``lo``. The kernel checks it on the interface
that it first picks for a reply from 127.0.0.1. That can be any interface, so meshnet sets ``all``."""

EARLY_DEMUX = "net.ipv4.ip_early_demux"
"""This sysctl covers TCP and UDP in both families."""

EARLY_DEMUX_MARKER = "0.0.0.110"
"""A local route to this unused address records that meshnet set ``EARLY_DEMUX``."""

INBOUND_MARK = 0x539
OUTBOUND_MARK = 0x53A
MARK_MASK = 0xFFF
"""The conventional marks 1337 and 1338. The mask leaves the upper 20 bits to other software (Calico 0xffff0000,
kube-proxy 0x4000 and 0x8000, Cilium 0x0f00 on the node, not in the pod)."""

CONNECTION_MARK = 0x53B
"""Remembers a decision about a connection's first packet, for connections that are rerouted without NAT."""

BACKEND_MARK = 0x53C
"""The packet mark of a ``Host`` spec for replies to a front proxy's MAC address, and 0.3.0's connection mark."""

FORWARD_MARK = 0x53D
"""The connection mark that 0.3.0 set for ``action: forward``."""

LINK_MARK = 0x540
"""The first packet mark for replies through an interface."""

LINK_CONNECTION_MASK = 0xF000
"""The bits of the connection mark that name the reply interface if a connection has no room for labels.

wg-quick's own marks have 0xC000 there.
"""

# The connection marks in which 0.3.0 kept the port of a Host spec that takes a connection by TPROXY.
PORT_MARK = 0x580
PORT_MARK_COUNT = 64

SPEC_VARIABLE = "MESHNET_SPEC"
"""Holds a spec's text, for a container that has no file."""

CLOSE_WAIT_SECONDS = 3709
"""How long conntrack remembers a pod's half-closed connections. The odd value shows that meshnet set it."""

SIDECAR_ID = 1337

# Source addresses that the sidecar binds to forward an inbound connection. They identify it as already proxied.
PASSTHROUGH4 = "127.0.0.6"
PASSTHROUGH6 = "::6"

VALIDATION_PORT = 15002
"""Istio's istio-validation container connects to this port on the passthrough address, and expects to be redirected."""

ZONE_CAPTURED = 2
"""Conntrack zone for captured DNS queries. Without it, a sidecar query that reuses the application's source port would
match the application's conntrack entry and loop back to the sidecar. Zone 1 is reserved for Istio's rules."""

ZONE_SIDECAR = 3
"""Conntrack zone for the sidecar's UDP packets when UDP is intercepted. It prevents the same loop for non-DNS traffic.
Replies have no zone, because they cannot be distinguished from other incoming packets."""

ZONE_INBOUND_UDP = 4
"""Conntrack zone for intercepted inbound UDP. Between two fixed ports, conntrack would otherwise take one side's
datagrams for replies, which are never intercepted."""

ZONE_UPSTREAM = 5
"""Conntrack zone for the connections that a proxy makes from its client's address."""

UPSTREAM_PORTS = (1024, 32767)
"""The first and last source port that an application sees in TPROXY mode. Clients without NAT use higher ones: 32768
and up on Linux (ip_local_port_range), and 49152 and up elsewhere (RFC 6335)."""

PROBE_NETWORKS = {4: "198.18.109.0/24", 6: "fd6d:6573:686e:6574::/64"}
"""The addresses of the temporary interfaces of ``verify``."""

CLASH_RULE = ".clash."
"""Part of the id of every rule against the port clash, for filtering raw text. ``RuleId.is_clash`` is exact."""

SEAL_RULE = ".seal."
"""Part of the id of every rule that only the seal needs, for filtering raw text. ``RuleId.is_seal`` is exact."""

SEAL_DROPS = {"escaped": "post.seal.escaped", "untracked": "seal.untracked", "redirect": "post.seal.redirect"}
"""The ids, without their table, of the rules with which the seal drops packets."""

REJECT_LABEL_RULE = "reject.label"
"""The id, without its table, of the rule that labels a rejected flow."""

FORWARDING_CHAINS = (f"{CHAIN_PREFIX}TO_", "nat_to_")
"""Prefixes, in iptables and in nftables, of the chains for ``action: forward``. The server's address follows."""

ISTIO_ZONE_SIDECAR = 1
"""Conntrack zone for the sidecar's DNS queries and their replies. Only the istio profile uses it."""

INBOUND_PORT = 15006
OUTBOUND_PORT = 15001
TUNNEL_PORT = 15008
DNS_PROXY_PORT = 15053
SIDECAR_AGENT_PORTS = (15020, 15021, 15090)
"""The sidecar agent's metrics, readiness and statistics ports. They are excluded from interception by default."""

ADMITTED_PREFIX = f"{CHAIN_PREFIX}DNS"
MAX_ADMITTED = 65536
"""The sets that meshnet's proxy fills with the real addresses of allowed names, and their size."""


def admitted_set_name(key: str, family: int) -> str:
    return f"{ADMITTED_PREFIX}{family}_{key}"


def admitted_family(name: str) -> int:
    """Return the family of a set of admitted addresses, or 0 for any other set."""
    start, _, key = name.rpartition("_")
    is_ours = start in (f"{ADMITTED_PREFIX}4", f"{ADMITTED_PREFIX}6") and key.isascii() and key.isalnum()
    return int(start[-1]) if is_ours else 0


def is_safe_cgroup(path: str) -> bool:
    """Return whether a relative cgroup path can be written in a rule. A backslash only starts systemd's ``\\x2d``."""
    return all(re.fullmatch(r"(?![-.@:+])(?:[-\w.@:+]|\\x[0-9a-f]{2})+", part, re.ASCII) for part in path.split("/"))


def is_mac(text: str) -> bool:
    return re.fullmatch(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}", text) is not None


def rule_comment(rule_id: str) -> str:
    return COMMENT_PREFIX + rule_id


def parse_rule_id(comment: str) -> str:
    """Return the rule id from a meshnet comment, or "" for any other comment."""
    if not comment.startswith(COMMENT_PREFIX):
        return ""
    return comment[len(COMMENT_PREFIX) :]


def is_clash_rule(comment: str) -> bool:
    """Return whether a comment may be that of a rule against the port clash. Deprecated: use ``RuleId.is_clash``."""
    return CLASH_RULE in parse_rule_id(comment)


def is_spec_name(text: str) -> bool:
    """Return whether ``text`` is an RFC 1123 label."""
    return 1 <= len(text) <= 63 and not text.strip("abcdefghijklmnopqrstuvwxyz0123456789-") and text == text.strip("-")


def matches_interface(patterns: Iterable[str], name: str) -> bool:
    """Return whether any pattern covers a name, which may be a pattern too. A trailing ``+`` is a wildcard."""
    return any(name.startswith(pattern[:-1]) if pattern.endswith("+") else name == pattern for pattern in patterns)
