"""Recognise the chains that other programs regenerate, where an edit would not last."""

from __future__ import annotations

import re
from enum import Enum

from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.verdicts import Drop
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.rules.trace import Hop

DOCKER_USER = "DOCKER-USER"
"""Docker leaves this chain to the administrator, and consults it before its own forwarding rules."""


class ChainOwner(Enum):
    DOCKER = "Docker"
    UFW = "ufw"
    FIREWALLD = "firewalld"
    TAILSCALE = "Tailscale"
    WG_QUICK = "wg-quick"
    KUBE_PROXY = "kube-proxy"
    LIBVIRT = "libvirt"
    PODMAN = "podman"
    CALICO = "Calico"
    CILIUM = "Cilium"
    FLANNEL = "flannel"
    FW4 = "fw4"
    SING_BOX = "sing-box"
    MIHOMO = "mihomo"
    LXD = "LXD"
    INCUS = "Incus"
    MULLVAD = "Mullvad"
    NETBIRD = "NetBird"
    KUBE_ROUTER = "kube-router"
    KINDNET = "kindnet"
    NETWORK_POLICIES = "kube-network-policies"
    WEAVE = "Weave Net"
    ANTREA = "Antrea"
    AZURE_NPM = "Azure NPM"
    AWS_CNI = "the Amazon VPC CNI plugin"
    MASQUERADE_AGENT = "ip-masq-agent"
    CNI = "the CNI plugins"
    FAIL2BAN = "fail2ban"
    CROWDSEC = "CrowdSec"
    PROXMOX = "Proxmox"
    NETWORK_MANAGER = "NetworkManager"
    MINIUPNPD = "miniupnpd"


POLICY_ENGINES = (
    ChainOwner.CALICO,
    ChainOwner.KUBE_ROUTER,
    ChainOwner.KINDNET,
    ChainOwner.NETWORK_POLICIES,
    ChainOwner.WEAVE,
    ChainOwner.ANTREA,
    ChainOwner.AZURE_NPM,
)
"""What these programs drop, a NetworkPolicy denies."""


CHAIN_PREFIXES = {
    ("KUBE-ROUTER-", "KUBE-POD-FW-", "KUBE-NWPLCY-"): ChainOwner.KUBE_ROUTER,
    ("KUBE-",): ChainOwner.KUBE_PROXY,
    ("KIND-MASQ-",): ChainOwner.KINDNET,
    ("WEAVE",): ChainOwner.WEAVE,
    ("ANTREA-",): ChainOwner.ANTREA,
    ("AZURE-NPM",): ChainOwner.AZURE_NPM,
    ("AWS-SNAT-CHAIN", "AWS-CONNMARK-CHAIN"): ChainOwner.AWS_CNI,
    ("IP-MASQ",): ChainOwner.MASQUERADE_AGENT,
    ("CNI-HOSTPORT-", "CNI-DN-", "CNI-FORWARD", "CNI-ISOLATION-"): ChainOwner.CNI,
    ("f2b-",): ChainOwner.FAIL2BAN,
    ("CROWDSEC_",): ChainOwner.CROWDSEC,
    ("PVEFW-",): ChainOwner.PROXMOX,
    ("nm-sh-",): ChainOwner.NETWORK_MANAGER,
    ("MINIUPNPD",): ChainOwner.MINIUPNPD,
    ("LIBVIRT_",): ChainOwner.LIBVIRT,
    ("NETAVARK",): ChainOwner.PODMAN,
    ("cali-",): ChainOwner.CALICO,
    ("ufw-", "ufw6-"): ChainOwner.UFW,
    ("CILIUM_", "OLD_CILIUM_"): ChainOwner.CILIUM,
    ("FLANNEL-",): ChainOwner.FLANNEL,
    ("NETBIRD-",): ChainOwner.NETBIRD,
    ("sing-box-",): ChainOwner.SING_BOX,
    ("mihomo-",): ChainOwner.MIHOMO,
}
NFT_TABLES = {
    "kube-proxy": ChainOwner.KUBE_PROXY,
    "libvirt_network": ChainOwner.LIBVIRT,
    "netavark": ChainOwner.PODMAN,
    "docker-bridges": ChainOwner.DOCKER,
    "firewalld": ChainOwner.FIREWALLD,
    "fw4": ChainOwner.FW4,
    "lxd": ChainOwner.LXD,
    "incus": ChainOwner.INCUS,
    "mullvad": ChainOwner.MULLVAD,
    "netbird": ChainOwner.NETBIRD,
    "calico": ChainOwner.CALICO,
    "flannel-ipv4": ChainOwner.FLANNEL,
    "flannel-ipv6": ChainOwner.FLANNEL,
    "kindnet-network-policies": ChainOwner.KINDNET,
    "kindnet-ipmasq": ChainOwner.KINDNET,
    "kube-network-policies": ChainOwner.NETWORK_POLICIES,
    "cni_hostport": ChainOwner.CNI,
    "cni_plugins_masquerade": ChainOwner.CNI,
    "f2b-table": ChainOwner.FAIL2BAN,
    "crowdsec": ChainOwner.CROWDSEC,
    "crowdsec6": ChainOwner.CROWDSEC,
    "proxmox-firewall": ChainOwner.PROXMOX,
    "miniupnpd": ChainOwner.MINIUPNPD,
}
NFT_TABLE_PREFIXES = {"wg-quick-": ChainOwner.WG_QUICK, "nm-shared-": ChainOwner.NETWORK_MANAGER}
COMMENT_PREFIXES = {
    ("cali:",): ChainOwner.CALICO,
    ("cilium:", "cilium-feeder:"): ChainOwner.CILIUM,
    ("kube-router ",): ChainOwner.KUBE_ROUTER,
    ("kubernetes ",): ChainOwner.KUBE_PROXY,
    ("flanneld ",): ChainOwner.FLANNEL,
    ("wg-quick(8) ",): ChainOwner.WG_QUICK,
    ("generated for LXD ",): ChainOwner.LXD,
    ("generated for Incus ",): ChainOwner.INCUS,
}
"""These programs also keep rules in the built-in chains."""

FIREWALLD_CHAINS = ("INPUT_ZONES", "PREROUTING_ZONES")
"""With its iptables backend, firewalld flushes each table that has one of these at every reload."""

DOCKER_BRIDGE = re.compile(r"docker0|docker_gwbridge|br-[0-9a-f]{12}")
AUTO_REDIRECT_TABLES = {"inet sing-box": ChainOwner.SING_BOX, "inet mihomo": ChainOwner.MIHOMO}
"""These programs redirect to a new port at each start."""

FW4_INCLUDES = "/usr/share/nftables.d"
FW4_OPEN_CHAIN = re.compile(r"(input|forward|output|srcnat|dstnat)(_\w+)?|mangle_\w+|raw_output", re.ASCII)
FW4_VERDICT_CHAIN = re.compile(r"handle_reject|(accept|reject|drop)_(from|to)_.+")


def chain_owner(table: str, chain: str) -> ChainOwner | None:
    for prefixes, owner in CHAIN_PREFIXES.items():
        if chain.startswith(prefixes):
            return owner
    if chain.partition("-")[0] == "DOCKER" and chain != DOCKER_USER:
        return ChainOwner.DOCKER
    if chain in ("ts-input", "ts-forward", "ts-postrouting"):
        return ChainOwner.TAILSCALE
    name = table.rpartition(" ")[2]
    for prefix, owner in NFT_TABLE_PREFIXES.items():
        if name.startswith(prefix):
            return owner
    return AUTO_REDIRECT_TABLES.get(table) or NFT_TABLES.get(name)


def place_owner(rules: RuleSet, hop: Hop) -> ChainOwner | None:
    """Return the program that regenerates a hop's chain, or its whole table."""
    if owner := chain_owner(hop.table, hop.chain):
        return owner
    table = rules.table(hop.table)
    is_firewalld = table is not None and hop.chain != DOCKER_USER and any(map(table.chain, FIREWALLD_CHAINS))
    return ChainOwner.FIREWALLD if is_firewalld else None


def rule_owner(rules: RuleSet, hop: Hop) -> ChainOwner | None:
    """Return the program that would put a hop's rule back."""
    comment = hop.rule.comment if hop.rule else ""
    for prefixes, owner in COMMENT_PREFIXES.items():
        if comment.startswith(prefixes):
            return chain_owner(hop.table, hop.chain) or owner
    return ChainOwner.DOCKER if _guards_container(hop) else place_owner(rules, hop)


def _guards_container(hop: Hop) -> bool:
    """Return whether a rule is one by which Docker 28 keeps other interfaces from a container's address."""
    if hop.rule is None or (hop.table, hop.chain) != ("raw", "PREROUTING") or not isinstance(hop.target, Drop):
        return False
    matches = hop.rule.matches
    spared = (name for match in matches if isinstance(match, Interface) and match.negated for name in match.names)
    return any(isinstance(match, Address) for match in matches) and any(map(DOCKER_BRIDGE.fullmatch, spared))


def is_network_policy(rules: RuleSet, hop: Hop | None) -> bool:
    return hop is not None and rule_owner(rules, hop) in POLICY_ENGINES


def owner_note(rules: RuleSet, hop: Hop | None) -> tuple[str, ...]:
    """Return the line that names the program behind a rule, if there is one."""
    owner = rule_owner(rules, hop) if hop else None
    return (f"that rule is regenerated by {owner.value}",) if owner else ()


def has_changing_port(redirect: Hop | None) -> bool:
    """Return whether a rule redirects to a port that its program chooses anew at each start."""
    return redirect is not None and chain_owner(redirect.table, redirect.chain) in AUTO_REDIRECT_TABLES.values()


def include_place(hop: Hop) -> Hop | None:
    """Return the nearest place before a hop where fw4 includes the administrator's rules, or None."""
    if chain_owner(hop.table, hop.chain) is not ChainOwner.FW4:
        return None
    if FW4_VERDICT_CHAIN.fullmatch(hop.chain):
        return replace(hop, chain=hop.hook.lower(), number=1, rule=None)
    if FW4_OPEN_CHAIN.fullmatch(hop.chain):
        return replace(hop, number=min(hop.number, 1), rule=None)
    return None


def is_closed(hop: Hop) -> bool:
    """Return whether no rule can be added for good before a hop."""
    return chain_owner(hop.table, hop.chain) is not None and include_place(hop) is None


def lasting_addition(owner: ChainOwner, place: Hop, rule: str, purpose: str) -> str:
    """Say how to get a rule into a chain that its owner regenerates."""
    chain = f"{place.table} {place.chain}"
    if include_place(place):
        folder = f"{FW4_INCLUDES}/chain-{'pre' if place.number else 'post'}/{place.chain}"
        return f"{purpose}: add the line '{rule}' to {folder}/local.nft, and run `fw4 reload`"
    return f"{purpose} in the configuration of {owner.value}, which regenerates {chain}"
