"""Make the plan for a spec's proxy, with its upstreams' passwords. They go only from their files to the workers."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import UsageError
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.core.spec.host import host_document
from meshnet.host.upstream_passwords import MAX_FILE_BYTES as MAX_FILE_BYTES
from meshnet.host.upstream_passwords import Passwords, upstream_address
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.proxy.original_destination import Endpoint
from meshnet.service.supervisor.early_listeners import Port as Port


@dataclasses.dataclass(frozen=True, slots=True)
class PackedPlan:
    """A plan as the supervisor keeps it, without unpacking its lists."""

    data: bytes = dataclasses.field(repr=False)
    ports: tuple[Port, ...]
    synthetic: tuple[Cidr, Cidr]
    problems: tuple[str, ...]
    admits: bool = False


def pack_plan(policy: Policy, name: str, directories: Mapping[str, Path], passwords: Passwords) -> PackedPlan:
    """Return the result of ``build_plan`` as the supervisor keeps it."""
    plan = build_plan(policy, name, directories, passwords)
    return PackedPlan(
        plan.pack(),
        tuple(Port(number, is_local) for number, is_local in policy.proxies[name].ports().items()),
        plan.synthetic,
        tuple(problem for problem in plan.upstreams.values() if isinstance(problem, str)),
        any(group.admits for group in plan.examples()),
    )


def build_plan(policy: Policy, name: str, directories: Mapping[str, Path], passwords: Passwords) -> EgressPlan:
    """Return the plan for one spec's proxy. ``directories`` has the folder of each spec.

    An upstream whose password can't be read is unusable, and the others still work.
    """
    spec = policy.hosts[name]
    proxy = policy.proxies[name]
    groups = proxy.groups()
    upstreams: dict[str, ProxyAddress | str] = {}
    for key, (owner, upstream) in policy.upstreams(name).items():
        try:
            upstreams[key] = upstream_address(upstream, directories[owner.name], passwords if owner is spec else {})
        except UsageError as error:
            upstreams[key] = error.message
    counted = {name, *(rule.spec for group in groups for spec in group.specs_with_names for rule in spec.rules)}
    rules = [host_document(host).get("rules") for host in policy.hosts.values() if host.name in counted]
    revision = hashlib.sha256(json.dumps(rules).encode()).hexdigest()
    by_source = any(rule.senders.cidrs for host in policy.hosts.values() for rule in host.rules)
    return EgressPlan(
        proxy.listeners.groups,
        upstreams,
        spec.names.cidrs,
        revision,
        by_source,
        _resolvers(policy, name),
        proxy.listeners.shared,
        tuple(group for group in groups if group.port in proxy.listeners.shared),
    )


def _resolvers(policy: Policy, name: str) -> dict[str, Endpoint]:
    owners = {"": policy.hosts[name]} | {key: owner for key, (owner, _) in policy.upstreams(name).items()}
    return {
        key: Endpoint(owner.names.resolver.address, DNS_PORT) for key, owner in owners.items() if owner.names.resolver
    }
