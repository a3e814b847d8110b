"""Take the packets between a local client and its proxy past other programs' rules against spoofing.

These packets cross ``lo`` with the server's address. Tailscale drops the tailnet's sources there, wg-quick a remote
source to the tunnel's address, and Docker a container's address. Without meshnet, none of them would be on ``lo``.

In iptables, meshnet accepts the packets before those rules. In nftables no table can overrule another's drop, so the
address is localhost while the other tables see the packet, and is then restored from conntrack.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.compiler.draft import INPUT_CHAIN, LATE_CHAINS, PREROUTING_CHAIN, Draft
from meshnet.core.model import labels
from meshnet.core.model.hooks import TableName
from meshnet.core.rules.extensions.connlabel import HasLabel, lacks_label
from meshnet.core.rules.extensions.conntrack import in_direction
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.set_address import HideAddress, RestoreAddress
from meshnet.core.rules.extensions.verdicts import Accept
from meshnet.core.rules.match import Match, Target

ChainKey = tuple[TableName, str]

LOOPED = (Interface("in", ("lo",)), HasLabel(labels.SEALED), lacks_label(labels.BORROWED))
REQUEST = (*LOOPED, in_direction("ORIGINAL"))
REPLY = (*LOOPED, in_direction("REPLY"))
BEFORE_RAW: ChainKey = ("raw", PREROUTING_CHAIN)
AFTER_RAW: ChainKey = ("mangle", PREROUTING_CHAIN)
BEFORE_FILTER: ChainKey = ("mangle", INPUT_CHAIN)
AFTER_FILTER: ChainKey = ("mangle", LATE_CHAINS["input"])
ORIGIN = "rules"


def pass_guards(draft: Draft) -> None:
    """Add the rules if the host has a program that is known for such guards. Call this before TPROXY's rules."""
    captures = (capture for spec in draft.intent.captures if spec.is_host for capture in spec.captures)
    actions = {capture.action for capture in captures if capture.selector.direction == "out"} - {"direct"}
    meets_vpn = bool(draft.facts.vpn_marks and actions)
    meets_docker = draft.facts.has_docker_bridge and "tproxy" in actions
    if not draft.facts.rewrites_addresses:
        if meets_vpn or meets_docker:
            _accept(draft, BEFORE_RAW, "in.looped.accept")
        if meets_vpn:
            _accept(draft, ("filter", INPUT_CHAIN), "input.looped.accept")
        return
    if meets_vpn:
        _add(draft, BEFORE_RAW, "in.looped.hide-server", REPLY, HideAddress("source"))
        _add(draft, AFTER_FILTER, "input.looped.restore-server", REPLY, RestoreAddress("source", "original"))
        # Behind a carrier's NAT, the host's own address is in the tailnet's range too.
        _add(draft, BEFORE_FILTER, "input.looped.hide-client", REQUEST, HideAddress("source"))
        _add(draft, AFTER_FILTER, "input.looped.restore-client", REQUEST, RestoreAddress("source", "reply"))
    if meets_docker:
        _add(draft, BEFORE_RAW, "in.looped.hide-container", REQUEST, HideAddress("destination"))
        _add(draft, AFTER_RAW, "in.looped.restore-container", REQUEST, RestoreAddress("destination", "reply"))


def _accept(draft: Draft, chain: ChainKey, rule_id: str) -> None:
    draft.add(chain, rule_id, LOOPED, Accept(), ORIGIN)
    draft.limit_last_to_iptables(chain)


def _add(draft: Draft, chain: ChainKey, rule_id: str, matches: Sequence[Match], target: Target) -> None:
    for family in draft.families:
        draft.add(chain, rule_id, matches, target, ORIGIN, family)
