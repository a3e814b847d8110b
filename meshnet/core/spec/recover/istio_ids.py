"""Give the rules that istio-iptables wrote the ids of their twins in the istio profile, by their chain and form."""

from __future__ import annotations

from meshnet.core.model.rule_id import RuleId
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.ruleset import Rule

NATIVE_TABLE_PREFIX = "inet istio-proxy-"

NAME_BY_CHAIN = {
    "ISTIO_REDIRECT": "out.redirect",
    "ISTIO_IN_REDIRECT": "in.redirect",
    "ISTIO_TPROXY": "in.tproxy",
    "ISTIO_DIVERT": "in.divert.mark",
    "ISTIO_DROP": "in.invalid.drop",
    "ISTIO_OUTPUT_DNS": "out.dns.udp",
}


def identify(table: str, chain: str, rule: Rule, *, is_first: bool = False, previous: str = "") -> RuleId:
    """Return the id of one of Istio's rules. It is empty if the rule tells nothing about the settings.

    ``previous`` is the id of the rule before it in its chain.
    """
    table = table.removeprefix(NATIVE_TABLE_PREFIX).removeprefix("legacy ").removeprefix("nft ")
    if table not in ("nat", "mangle"):
        return RuleId()
    match _iptables_name(chain):
        case "ISTIO_INBOUND" if table == "nat" and is_first and isinstance(rule.target, Return):
            name = "in.tunnel"
        case "ISTIO_INBOUND":
            name = _inbound_name(rule)
        case "ISTIO_OUTPUT":
            name = _output_name(rule, previous)
        case "PREROUTING" | "OUTPUT":
            name = _hook_name(rule)
        case other:
            name = NAME_BY_CHAIN.get(other, "")
    return RuleId.in_table(table, name) if name else RuleId()


def _iptables_name(chain: str) -> str:
    """Return ISTIO_OUTPUT for istio-output, as the chain is called with native nftables."""
    return chain.upper().replace("-", "_")


def _jump_target(rule: Rule) -> str:
    return _iptables_name(rule.target.chain) if isinstance(rule.target, Jump) else ""


def _hook_name(rule: Rule) -> str:
    if _jump_target(rule) == "ISTIO_INBOUND":
        return "in.enter"
    if _jump_target(rule) == "ISTIO_REDIRECT":
        return "in.guest.interfaces"
    match rule.matches, rule.target:
        case (Interface(direction="out"),), Return():
            return "out.interface.interfaces"
        case (Interface(direction="in"),), Return():  # for a guest, or for an excluded interface
            return "in.skipped"
        case matches, SetMark() if any(isinstance(match, Owner) for match in matches):
            return "out.own-pod.sidecar"
    return ""


def _inbound_name(rule: Rule) -> str:
    if _jump_target(rule):
        return "in.capture"
    has_port = any(isinstance(match, Port) for match in rule.matches)
    return "in.exclude.ports" if has_port and isinstance(rule.target, Return) else ""


def _output_name(rule: Rule, previous: str) -> str:
    kinds = {type(match) for match in rule.matches}
    if _jump_target(rule) == "ISTIO_IN_REDIRECT":
        return "out.own-pod.sidecar"
    if _jump_target(rule) == "ISTIO_REDIRECT":
        if Address in kinds:
            return "out.capture.cidr"
        return "out.capture.ports" if Port in kinds else "out.capture.all"
    if not isinstance(rule.target, Return) or Interface in kinds:
        return ""
    match rule.matches:
        case () if previous == "nat.out.exclude.cidr":  # 0.0.0.0/0 needs no match, and follows the rule for loopback
            return "out.exclude.cidr"
        case ():  # no group is intercepted
            return "out.groups.others"
        case (Owner(field="gid", negated=True), *_):
            return "out.groups.others"
        case (Owner(field="gid"),):
            return "out.group.listed"
        case (Address(side="destination"),):
            return "out.exclude.cidr"
    return "out.exclude.ports" if Port in kinds else ""
