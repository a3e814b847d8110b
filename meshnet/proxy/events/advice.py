"""Turn an event into the entry, the flag or the rule that would allow it. Clients choose the names in events."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable
from typing import NamedTuple

from meshnet.core.model.cidr import Cidr, format_address, parse_address, parse_cidr
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.hostname import join_host_port, normalise_host_name
from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS
from meshnet.core.model.ports import MAX_PORT
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.policy.access import PRIVATE, AccessRules, Rule, RuleIndex

NEVER_RELAYED: tuple[Cidr, ...] = (
    *SYNTHETIC_CIDRS,
    *map(parse_cidr, ("0.0.0.0/32", "127.0.0.0/8", "224.0.0.0/3", "::/127", "ff00::/8")),
)


class Target(NamedTuple):
    """A valid name or address. Port 0 stands for all ports. As text, it is an entry for ``--allow``."""

    host: str
    port: int
    is_name: bool

    def __str__(self) -> str:
        return join_host_port(self.host, self.port) if self.port else self.host

    def find_in(self, rules: RuleIndex) -> Rule | None:
        if self.is_name:
            return rules.match_name(self.host, self.port)
        return rules.match_address(*parse_address(self.host), self.port)


def parse_target(host: str | None, port: int, *, is_name: bool) -> Target | None:
    """Return the target, or None if no entry stands for exactly this host."""
    if not host or not host.isascii() or not 0 <= port <= MAX_PORT:
        return None
    if is_name:
        name = normalise_host_name(host)
        return Target(name, port, True) if name and name != PRIVATE else None
    try:
        address = parse_address(host)
    except InvalidValue:
        return None
    is_useless = any(cidr.contains(*address) for cidr in NEVER_RELAYED)
    return None if is_useless else Target(format_address(*address), port, False)


def refused_target(record: ConnectionRecord) -> Target | None:
    """Return what a rule has refused, or None if the reason was another one, such as a limit."""
    has_invalid_port = not record.port and _is_relayable(record)
    if record.allowed or not record.rule or has_invalid_port:
        return None
    name = record.server_name or record.host
    port = 0 if record.kind == "lookup" else record.port
    return parse_target(name or record.address, port, is_name=bool(name))


def advise_for_spec(record: ConnectionRecord) -> str:
    if (target := refused_target(record)) is None:
        return ""
    to = f"domains: ['{target.host}']" if target.is_name else f"cidrs: ['{target.host}']"
    ports = f", ports: [{target.port}]" if target.port else ""
    return f"add a rule with `to: {{{to}{ports}}}` before {record.rule}"


class FlagAdvice:
    """Advice for ``--allow``, ``--deny`` and the ``policy`` file.

    ``direct_flags`` are what else an address needs for protocols that the proxy can't relay, or None if nothing helps.
    """

    def __init__(
        self, get_rules: Callable[[], AccessRules], policy: str | None, direct_flags: str | None = None
    ) -> None:
        self._get_rules = get_rules
        self._policy = policy
        self._direct_flags = direct_flags

    def is_undecided(self, target: Target) -> bool:
        """Return whether no entry allows or denies the target."""
        rules = self._get_rules()
        return not (target.find_in(rules.deny) or target.find_in(rules.allow))

    def advise(self, record: ConnectionRecord) -> str:
        target = refused_target(record)
        rules = self._get_rules()
        extra = "" if _is_relayable(record) else self._direct_flags
        if target is None:
            return f"use {extra}" if extra and rules.default_deny and _is_synthetic(record.address) else ""
        steps = []
        if denial := target.find_in(rules.deny):
            steps.append(f"remove {denial.label}")
        if extra is None:
            return ""
        if rules.default_deny and not target.find_in(rules.allow):
            entry = f"`allow {target}` to {self._policy}" if self._policy else f"--allow {shlex.quote(str(target))}"
            steps.append(f"add {entry}")
        if rules.default_deny and extra:
            steps.append(f"use {extra}")
        return " and ".join(steps)


def _is_relayable(record: ConnectionRecord) -> bool:
    return record.protocol in ("tcp", "udp")


def _is_synthetic(address: str | None) -> bool:
    with contextlib.suppress(InvalidValue):
        return any(cidr.contains(*parse_address(address or "")) for cidr in SYNTHETIC_CIDRS)
    return False
