"""The messages with which ``verify`` asks a worker for a dry run. Each is a JSON list of its fields."""

from __future__ import annotations

import hashlib
import json
from typing import NamedTuple, cast

from meshnet.core.model.name_policy import Domains, DomainUnion, SenderGroup
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.ports import Transport

DRY_RUN_VERSION = 1
MAX_MESSAGE_BYTES = 8192
REJECTED = "rejected"
DIRECT = "relayed directly"


class Question(NamedTuple):
    """A connection from ``client`` that reached ``proxy_port``. It is to ``address``, or to a ``name`` that has it.

    With ``is_lookup``, the client only asks the resolver at ``address`` for the name. With ``rule``, the answer is the
    ``list_digest`` of that rule. A local client has a ``uid``, and another one the interface of its ``arrival``.
    """

    proxy_port: int
    client: str
    uid: int
    arrival: str
    address: str
    port: int
    transport: Transport
    name: str = ""
    is_lookup: bool = False
    rule: str = ""


class Answer(NamedTuple):
    """The result of a dry run.

    The onward socket is bound to ``device``. Or there is none, because of a ``refusal`` or for lack of a route.
    """

    route: str
    device: str = ""
    refusal: str = ""
    routing_error: str = ""


def parse_question(message: bytes) -> Question:
    """Decode a question from ``verify``. Raises ValueError for any other message."""
    try:
        fields = json.loads(message)
    except RecursionError:
        fields = None
    match fields:
        case [int(), str(), int(), str(), str(), int(), "tcp" | "udp", str(), bool(), str()]:
            return Question._make(fields)
    raise ValueError("not a question for a dry run")


def list_digest(group: SenderGroup, label: str) -> str:
    """Return a short text that changes with any of a rule's domains."""
    parts = [_content(rule.domains) for rule in group.rules_with_domains if rule.label == label]
    return f"list {hashlib.sha256(repr(parts).encode()).hexdigest()[:12]}"


def _content(domains: Domains) -> object:
    if isinstance(domains, DomainUnion):
        return list(map(_content, domains.parts))
    if isinstance(domains, PackedDomains):
        return domains.digest, domains.subdomains
    return sorted(cast("frozenset[str]", domains))
