"""Make the plan for a spec's proxy, with its upstreams' passwords. They go only from their files to the workers."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from meshnet.compiler.intent.policy import Policy
from meshnet.model.cidr import Cidr
from meshnet.model.errors import UsageError
from meshnet.model.own_proxy import DNS_PORT, Upstream
from meshnet.model.proxy_address import MAX_CREDENTIAL_BYTES, Hints, ProxyAddress, parse_proxy_url
from meshnet.proxy.egress.plan import Plan
from meshnet.proxy.original_destination import Endpoint
from meshnet.spec.host import host_document

MAX_FILE_BYTES = 4096
Passwords = Mapping[str, str]
"""Passwords from a command line, by the name of their upstream."""


class Port(NamedTuple):
    """``is_local``: only this host's processes are sent there."""

    number: int
    is_local: bool


@dataclasses.dataclass(frozen=True, slots=True)
class PackedPlan:
    """A plan as the supervisor keeps it, without unpacking its lists."""

    data: bytes = dataclasses.field(repr=False)
    ports: tuple[Port, ...]
    synthetic: tuple[Cidr, Cidr]
    problems: tuple[str, ...]
    admits: bool = False


def pack_plan(policy: Policy, name: str, directories: Mapping[str, Path], passwords: Passwords) -> PackedPlan:
    """Return the plan for one spec's proxy. ``directories`` has the folder of each spec.

    An upstream whose password can't be read is unusable, and the others still work.
    """
    spec, groups = policy.hosts[name], policy.proxies[name].groups()
    upstreams: dict[str, ProxyAddress | str] = {}
    for key, (owner, upstream) in policy.upstreams(name).items():
        try:
            upstreams[key] = upstream_address(upstream, directories[owner.name], passwords if owner is spec else {})
        except UsageError as error:
            upstreams[key] = error.message
    counted = {name, *(rule.spec for group in groups for one in group.specs_with_names for rule in one.rules)}
    rules = [host_document(host).get("rules") for host in policy.hosts.values() if host.name in counted]
    revision = hashlib.sha256(json.dumps(rules).encode()).hexdigest()
    by_source = any(rule.senders.cidrs for host in policy.hosts.values() for rule in host.rules)
    plan = Plan(
        {group.port: group for group in groups},
        upstreams,
        spec.names.cidrs,
        revision,
        by_source,
        _resolvers(policy, name),
    )
    return PackedPlan(
        plan.pack(),
        tuple(Port(group.port, group.is_local) for group in groups),
        spec.names.cidrs,
        tuple(problem for problem in upstreams.values() if isinstance(problem, str)),
        any(group.admits for group in groups),
    )


def _resolvers(policy: Policy, name: str) -> dict[str, Endpoint]:
    owners = {"": policy.hosts[name]} | {key: owner for key, (owner, _) in policy.upstreams(name).items()}
    return {key: Endpoint(one.names.resolver.address, DNS_PORT) for key, one in owners.items() if one.names.resolver}


def upstream_address(upstream: Upstream, directory: Path, passwords: Passwords) -> ProxyAddress:
    """Return an upstream with its credentials. Raises UsageError if its password file is unusable."""
    password = passwords.get(upstream.name, "")
    if upstream.password_file is not None:
        password = _read_password(directory / upstream.password_file, f"upstreams.{upstream.name}.passwordFile")
    hints = Hints("its URL", "give it a user name and a password")
    return dataclasses.replace(parse_proxy_url(upstream.url), user=upstream.user or "", password=password, hints=hints)


def _read_password(path: Path, field: str) -> str:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
            is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            lines = file.read(MAX_FILE_BYTES).splitlines() if is_regular else []
        password = lines[0].decode("utf-8-sig") if lines else ""
    except OSError as error:
        raise UsageError(f"{field}: cannot read {path}: {error.strerror}", "use a path relative to the spec") from None
    except UnicodeDecodeError:  # its message would quote the password
        password = ""
    if not 0 < len(password.encode()) <= MAX_CREDENTIAL_BYTES:
        hint = f"use a regular file whose first line is the password, in at most {MAX_CREDENTIAL_BYTES} bytes of UTF-8"
        raise UsageError(f"{field}: {path} has no usable password", hint)
    return password
