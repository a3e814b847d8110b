"""Recognise the chains that Docker, ufw, firewalld and VPNs regenerate, where an edit would not last."""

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


NFT_TABLES = {"docker-bridges": ChainOwner.DOCKER, "firewalld": ChainOwner.FIREWALLD}


def chain_owner(table: str, chain: str) -> ChainOwner | None:
    if chain.startswith(("ufw-", "ufw6-")):
        return ChainOwner.UFW
    if chain.partition("-")[0] == "DOCKER" and chain != DOCKER_USER:
        return ChainOwner.DOCKER
    if chain in ("ts-input", "ts-forward", "ts-postrouting"):
        return ChainOwner.TAILSCALE
    if " wg-quick-" in table:
        return ChainOwner.WG_QUICK
    return NFT_TABLES.get(table.rpartition(" ")[2])
