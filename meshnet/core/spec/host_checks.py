"""Cross-field validation of a HostSpec, and hints for keys that it doesn't have."""

from __future__ import annotations

import re
from collections.abc import Iterator

from meshnet.core.model.cidr import LINK_LOCAL, LOOPBACK, MULTICAST
from meshnet.core.model.host_spec import HostRule, HostSpec, Ids
from meshnet.core.model.names import INBOUND_MARK, MARK_MASK
from meshnet.core.model.spec import ALL, MAX_ID, IdRange
from meshnet.core.spec.check import Conflict
from meshnet.core.spec.check_hosts import check_replies
from meshnet.core.spec.fields import FIELDS
from meshnet.core.spec.host_fields import SENDERS, TARGETS
from meshnet.core.spec.own_proxy_fields import find_own_proxy_conflicts

MAX_PROXY_PORTS = 64
"""For each action. A connection mark remembers which of them a connection was given."""

PROXY_ACTIONS = ("tproxy", "redirect")

REPLACEMENTS = {
    "sidecar": "use proxy",
    "inbound": "use rules with to: {cidrs: [host]}",
    "outbound": "use rules",
    "dns": "use a rule with to: {cidrs: [any, host], ports: [53]}",
    "interfaces": "use rules with from.interfaces",
    "marks": "put the proxy's own marks in proxy.marks",
    "families": "both families are always covered",
}
INTERCEPTION_KEYS = {field.key for field in FIELDS} | {"routing.table", "routing.replyTable"}
SYNONYMS = {"uids": "users", "gids": "groups", "protocol": "transport", "proto": "transport"}


def unknown_key_hint(path: str, key: str) -> str:
    """Return a hint for a key that belongs elsewhere, or "" for any other key. ``path`` is the enclosing mapping."""
    section = re.sub(r"\[\d+\]", "", path)
    field = f"{section}.{key}".removeprefix(".")
    if field in INTERCEPTION_KEYS:
        return f"it belongs to kind: Interception; in kind: Host, {REPLACEMENTS.get(field, 'remove it')}"
    if section == "rules":
        parts = {"from": SENDERS, "to": TARGETS}
        if owners := [f"{name}.{key}" for name, part in parts.items() if any(entry.key == key for entry in part)]:
            return f"did you mean {' or '.join(owners)}?"
    if section.startswith("upstreams.") and key == "password":
        return "the spec is stored and shown, so put the password in a file, and name that in passwordFile"
    if field == "rules.from.files":
        return "only to takes files; list the clients in from.cidrs"
    if field in ("proxy.port", "port"):
        return "set port in each rule"
    return f"did you mean {SYNONYMS[key]}?" if section and key in SYNONYMS else ""


def find_conflicts(spec: HostSpec) -> Iterator[Conflict]:
    for index, rule in enumerate(spec.rules):
        yield from _check_rule(rule, f"rules[{index}]")
        yield from _check_exit_interfaces(rule, f"rules[{index}]")
    yield from _check_proxy(spec)
    yield from _check_port_count(spec)
    yield from _check_loops(spec)
    yield from check_replies(spec.routing)
    yield from find_own_proxy_conflicts(spec)


def _check_rule(rule: HostRule, path: str) -> Iterator[Conflict]:
    action = f"{path}.action"
    senders = f"{path}.from"
    port = f"{path}.port"
    if rule.action != "direct" and not (rule.senders.names_arriving or rule.senders.names_local):
        hint = 'say whose traffic is meant, as in from: {interfaces: [br-lan]} or from: {users: ["*"]}'
        yield Conflict(senders, f"required for action {rule.action}", hint, (action, senders))
    if rule.action in PROXY_ACTIONS and rule.port is None:
        hint = "add the port that the proxy listens on, as in port: 12345"
        yield Conflict(port, f"required for action {rule.action}", hint, (action, port))
    if rule.action in ("reject", "direct") and rule.port is not None:
        hint = f"remove it, or select the destination port with to: {{ports: [{rule.port}]}}"
        yield Conflict(port, f"action {rule.action} has no proxy port", hint, (action, port))
    yield from _check_forward(rule, path)


def _check_forward(rule: HostRule, path: str) -> Iterator[Conflict]:
    address = f"{path}.address"
    senders = f"{path}.from"
    involved = (f"{path}.action", address)
    if rule.action != "forward":
        if rule.hairpin:
            hairpin = f"{path}.hairpin"
            hint = "use action: forward, or remove it"
            yield Conflict(hairpin, f"action {rule.action} has no hairpin", hint, (f"{path}.action", hairpin))
        if rule.address:
            yield Conflict(
                address, f"action {rule.action} has no address", "use action: forward, or remove it", involved
            )
        return
    if not rule.address:
        yield Conflict(address, "required for action forward", "add the server, as in address: 10.9.0.2", involved)
    if len({cidr.family for cidr in rule.address}) < len(rule.address):
        yield Conflict(address, "two addresses of one family", "use one for each family", involved)
    for cidr in rule.address:
        is_special = any(cidrs[cidr.family].covers(cidr) for cidrs in (LOOPBACK, MULTICAST, LINK_LOCAL))
        if is_special or cidr.address in ("0.0.0.0", "::", "255.255.255.255"):  # noqa: S104 (not a listener)
            hint = "use the server's routable address, or action: redirect for a port of this host"
            yield Conflict(address, f"cannot forward to {cidr.address}", hint, involved)
    if rule.senders.names_local:
        hint = "select it with from.interfaces or from.cidrs; local processes can connect to the server themselves"
        yield Conflict(senders, "action forward takes only arriving traffic", hint, (f"{path}.action", senders))


def _check_exit_interfaces(rule: HostRule, path: str) -> Iterator[Conflict]:
    if not rule.to.interfaces:
        return
    field = f"{path}.to.interfaces"
    action = f"{path}.action"
    if rule.action != "direct":
        hint = "list the allowed interfaces in a rule with action: direct, and put this rule after it"
        yield Conflict(field, f"action {rule.action} can't select by interface", hint, (action,))


def _check_proxy(spec: HostSpec) -> Iterator[Conflict]:
    for index, mark in enumerate(spec.proxy.marks):
        if mark & MARK_MASK == INBOUND_MARK:
            message = f"mark {mark:#x} collides with meshnet's own ({INBOUND_MARK:#x} under mask {MARK_MASK:#x})"
            yield Conflict(f"proxy.marks[{index}]", message, "give the proxy another mark, such as 255", ())
    if spec.proxy.original_port and not spec.proxy.original_source:
        message = "the client's port can only be kept together with its address"
        yield Conflict("proxy.originalPort", message, "set proxy.originalSource to true", ("proxy.originalSource",))


def _check_port_count(spec: HostSpec) -> Iterator[Conflict]:
    for action in PROXY_ACTIONS:
        first_rules: dict[int, int] = {}
        for index, rule in enumerate(spec.rules):
            if rule.action == action and rule.port is not None:
                first_rules.setdefault(rule.port, index)
        if len(first_rules) > MAX_PROXY_PORTS:
            path = f"rules[{list(first_rules.values())[MAX_PROXY_PORTS]}].port"
            message = f"too many different ports for {action} ({len(first_rules)})"
            yield Conflict(path, message, f"the limit is {MAX_PROXY_PORTS}, so let rules share a port", ())


def _check_loops(spec: HostSpec) -> Iterator[Conflict]:
    """Report rules that capture every local process, unless the proxy or an earlier rule exempts some."""
    proxy = spec.proxy
    if proxy.marks or proxy.users or proxy.groups or proxy.cgroups:
        return
    involved = ["proxy"]
    for index, rule in enumerate(spec.rules):
        senders = rule.senders
        takes_everyone = _is_everyone(senders.users) and _is_everyone(senders.groups) and not senders.cgroups
        if rule.action == "direct":
            involved.append(f"rules[{index}]")
            if not takes_everyone:
                return
        elif rule.action in PROXY_ACTIONS and takes_everyone and senders.names_local and not senders.names_arriving:
            path = f"rules[{index}].from"
            message = "selects every local process, so the proxy's own connections would come back to it"
            hint = "identify the proxy, as in proxy: {users: [redsocks]} or proxy: {marks: [255]}"
            yield Conflict(path, message, hint, (*involved, path))


def _is_everyone(ids: Ids) -> bool:
    return not ids or ALL in ids or IdRange(0, MAX_ID) in ids
