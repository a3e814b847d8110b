"""Recognise the chains that other programs regenerate, where an edit would not last."""

from __future__ import annotations

from enum import Enum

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


CHAIN_PREFIXES = {
    ("KUBE-S", "KUBE-EXT", "KUBE-FW-", "KUBE-FORWARD", "KUBE-NODEPORTS", "KUBE-POSTROUTING"): ChainOwner.KUBE_PROXY,
    ("LIBVIRT_",): ChainOwner.LIBVIRT,
    ("NETAVARK",): ChainOwner.PODMAN,
    ("cali-",): ChainOwner.CALICO,
    ("ufw-", "ufw6-"): ChainOwner.UFW,
}
NFT_TABLES = {
    "kube-proxy": ChainOwner.KUBE_PROXY,
    "libvirt_network": ChainOwner.LIBVIRT,
    "netavark": ChainOwner.PODMAN,
    "docker-bridges": ChainOwner.DOCKER,
    "firewalld": ChainOwner.FIREWALLD,
}


def chain_owner(table: str, chain: str) -> ChainOwner | None:
    for prefixes, owner in CHAIN_PREFIXES.items():
        if chain.startswith(prefixes):
            return owner
    if chain.partition("-")[0] == "DOCKER" and chain != DOCKER_USER:
        return ChainOwner.DOCKER
    if chain in ("ts-input", "ts-forward", "ts-postrouting"):
        return ChainOwner.TAILSCALE
    if " wg-quick-" in table:
        return ChainOwner.WG_QUICK
    return NFT_TABLES.get(table.rpartition(" ")[2])
