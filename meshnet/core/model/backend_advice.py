"""Rewrites advice about ``--backend`` for the programs that choose their backend in another way."""

from __future__ import annotations

INIT_OPTIONS = {
    "--backend nftables": "--native-nftables",
    "--backend iptables-nft": "--force-iptables-binary nft",
    "--backend iptables-legacy": "--force-iptables-binary legacy",
    "another --backend": "iptables",
}
PLUGIN_SETTINGS = {
    "--backend nftables": 'the plugin\'s setting "backend": "nftables"',
    "--backend iptables-nft": 'the plugin\'s setting "backend": "iptables-nft"',
    "--backend iptables-legacy": 'the plugin\'s setting "backend": "iptables-legacy"',
    "another --backend": 'another "backend" in the plugin\'s settings',
}


def reworded(text: str, wording: dict[str, str]) -> str:
    for flag, replacement in wording.items():
        text = text.replace(flag, replacement)
    return text
