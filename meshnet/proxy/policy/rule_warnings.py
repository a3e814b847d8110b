"""Find allow and deny rules that have no effect."""

from collections.abc import Collection, Iterator, Sequence

from meshnet.core.model.cidr import LOOPBACK, Cidr
from meshnet.proxy.policy.access import SYNTHETIC_CIDRS, Rule, RuleIndex

DNS_PORT = 53
OVERRIDDEN = "{} has no effect: {} overrides it; narrow or remove the deny rule"
LOCAL_CIDRS = (*LOOPBACK.values(), Cidr(4, 0, 32), Cidr(6, 0, 128))


def rule_warnings(
    allow: Sequence[Rule], deny: Sequence[Rule], host_ports: Collection[int], *, default_deny: bool, has_proxy: bool
) -> Iterator[str]:
    """Yield one line for each ineffective rule, with what to do instead."""
    warnings = list(_allow_warnings(allow, deny, host_ports))
    warnings += _deny_warnings(deny, host_ports, refuses_all=default_deny and not allow, has_proxy=has_proxy)
    yield from dict.fromkeys(warnings)  # the rules of a keyword share their label


def _allow_warnings(allow: Sequence[Rule], deny: Sequence[Rule], host_ports: Collection[int]) -> Iterator[str]:
    deny_index = RuleIndex(deny)
    effective_keywords = {
        rule.label for rule in allow if rule.is_from_keyword and not overriding_rule(rule, deny_index)
    }
    for rule in allow:
        if is_localhost(rule):
            if not any(map(rule.covers, host_ports)):
                port = rule.ports.first if rule.ports and rule.ports.first == rule.ports.last else "PORT"
                yield (
                    f"{rule.label} has no effect: the sandbox has its own localhost; "
                    f"use --host-port {port} to reach the host's"
                )
        elif _is_dns(rule) and isinstance(rule.host, Cidr):  # for a name, port 53 allows its lookups
            yield _dns_warning(rule)
        elif _is_within(rule, SYNTHETIC_CIDRS):
            yield f"{rule.label} has no effect on connections by address: the sandbox reserves it; connect by name"
        elif rule.label not in effective_keywords and (deny_rule := overriding_rule(rule, deny_index)):
            yield OVERRIDDEN.format(rule.label, deny_rule.label)


def _deny_warnings(
    deny: Sequence[Rule], host_ports: Collection[int], *, refuses_all: bool, has_proxy: bool
) -> Iterator[str]:
    for rule in deny:
        if is_localhost(rule):
            if ports := sorted(filter(rule.covers, host_ports)):
                yield f"{rule.label} has no effect on --host-port {ports[0]}; remove that option to block the port"
            elif not has_proxy or isinstance(rule.host, str):  # a CIDR keeps a proxy from reaching its own localhost
                yield (
                    f"{rule.label} has no effect: rules don't apply to the sandbox's localhost, "
                    "and only --host-port opens the host's; remove the rule"
                )
        elif _is_dns(rule):
            yield _dns_warning(rule)
        elif refuses_all:
            yield f"{rule.label} has no effect: every host is refused already; allow `*` to permit the rest"


def is_localhost(rule: Rule) -> bool:
    if isinstance(rule.host, str):
        return rule.host.rpartition(".")[2] == "localhost" or rule.host == "ip6-localhost"
    return _is_within(rule, LOCAL_CIDRS)


def _is_within(rule: Rule, cidrs: Sequence[Cidr]) -> bool:
    return isinstance(rule.host, Cidr) and any(cidr.covers(rule.host) for cidr in cidrs)


def _is_dns(rule: Rule) -> bool:
    return rule.ports is not None and rule.ports.first == rule.ports.last == DNS_PORT


def _dns_warning(rule: Rule) -> str:
    return f"{rule.label} has no effect: the sandbox answers all DNS queries itself; write rules for the names instead"


def overriding_rule(rule: Rule, deny: RuleIndex) -> Rule | None:
    """Return a deny rule that matches everything that ``rule`` does."""
    first, last = (rule.ports.first, rule.ports.last) if rule.ports else (None, None)
    if isinstance(rule.host, str):
        match = deny.match_name(rule.host, first)
    else:
        match = deny.match_address(rule.host.family, rule.host.network, first or 0)
        if match and isinstance(match.host, Cidr) and not match.host.covers(rule.host):
            return None
    return match if match and match.covers(last) else None
