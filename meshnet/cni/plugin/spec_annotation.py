"""Reads a pod's own spec from its ``meshnet/spec`` annotation, which ``meshnet inject --cni`` writes.

The pod's author is not trusted, and the plugin runs as root on the node. So the spec must not contain anything that
would be looked up on the node: user names, cgroups, or the name servers in resolv.conf.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from meshnet.cni.plugin.podinfo import SPEC_ANNOTATION as SPEC_ANNOTATION
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import MAX_PROBLEMS, SpecError
from meshnet.core.model.spec import Spec
from meshnet.core.spec.jsontext import decode
from meshnet.core.spec.load import load_data

MAX_LENGTH = 256 * 1024
"""Kubernetes has the same limit for all of a pod's annotations together."""

PASSTHROUGH_CIDRS = (
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "169.254.0.0/16",
    "240.0.0.0/4",
    "127.0.0.0/8",
)
"""The pod answers ARP for its passthrough address, even on interfaces that another plugin adds later."""


def parse_spec_annotation(text: object) -> Spec:
    """Return the spec in the annotation's value, which is one JSON document. Raises SpecError listing the problems."""
    if not isinstance(text, str):
        raise SpecError(f"{SPEC_ANNOTATION}: expected a string: put the JSON text in quotes")
    if len(text) > MAX_LENGTH:
        raise SpecError(f"{SPEC_ANNOTATION}: too long ({len(text)} characters): the limit is {MAX_LENGTH}")
    try:
        data = decode(text)
    except ValueError as error:
        raise SpecError(
            f"{SPEC_ANNOTATION}: invalid JSON ({str(error)[:100]}): use a spec as one JSON object"
        ) from None
    # Check before loading, so that it doesn't matter whether names are resolved by the loader or later.
    if problems := list(_node_lookups(data)):
        raise SpecError(problems)
    try:
        spec = load_data(data, SPEC_ANNOTATION)
    except SpecError as error:
        raise SpecError(list(error.problems[:MAX_PROBLEMS])) from None
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        raise SpecError(
            f"{SPEC_ANNOTATION}.dns.resolvers: the plugin cannot read the pod's resolv.conf: "
            "list the name servers, or set dns.capture to all"
        )
    if not any(parse_cidr(cidr).covers(spec.passthrough.ipv4) for cidr in PASSTHROUGH_CIDRS):
        raise SpecError(
            f"{SPEC_ANNOTATION}.passthrough.ipv4: {spec.passthrough.ipv4.address} may belong to another host: "
            f"use an address in {', '.join(PASSTHROUGH_CIDRS)}"
        )
    return spec


def _node_lookups(data: Any) -> Iterator[str]:
    """Yield a problem for each field that names something on the node."""
    outbound = data.get("outbound") if isinstance(data, dict) else None
    if not isinstance(outbound, dict):
        return
    if _has_user_names(outbound.get("users")):
        yield f"{SPEC_ANNOTATION}.outbound.users: user names would be looked up on the node: use numeric ids"
    if outbound.get("cgroups") not in (None, "*", []):
        yield f"{SPEC_ANNOTATION}.outbound.cgroups: cgroups would be looked up on the node: remove this field"


def _has_user_names(users: object) -> bool:
    if users in (None, "*"):
        return False
    entries = users if isinstance(users, list) else [users]
    return not all(_is_numeric(user) for user in entries)


def _is_numeric(user: object) -> bool:
    return isinstance(user, int | str) and re.fullmatch(r"[0-9]+(-[0-9]+)?", str(user)) is not None
