"""The fields of ``kind: Host``. Like ``fields``, they drive decoding, writing, the JSON Schema and the reference.

To add a field:

1. Add it to ``core/model/host_spec.py``, and to the table in ``core/spec/host_fields.py``. Reject invalid combinations
   in ``host_checks.py``.
2. Translate it in ``core/compiler/intent/host.py``. A new key of a rule also needs a field in
   ``core/model/captures.py``.
3. Generate the matches for such a key in ``core/compiler/passes/selectors.py``. What an action does is in
   ``captures.py``.
4. Teach it to ``core/compiler/meaning.py`` and ``packet_space.py``, and to ``probe/cases/conditions.py`` for
   ``verify``.
5. Generate random values for it in ``tests/random_hosts.py`` and ``tests/leaks/law/specs.py``.
6. Describe it in ``scripts/host_text.py``, and run ``make docs``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from meshnet.core.model import labels
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.host_spec import HostProxy, HostRule, HostSpec, ListFile, Senders, Targets
from meshnet.core.model.names import LINK_TABLES
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.spec import ALL, IdRange, Routing
from meshnet.core.spec import fields, scalars
from meshnet.core.spec.fields import BOOL, CGROUP, MAC, MARK, MAX_CGROUPS, MAX_CIDRS, MAX_IDS, MAX_INTERFACES, PORTS
from meshnet.core.spec.nearest import closest_match
from meshnet.core.spec.own_proxy_fields import CONTAINER as CONTAINER
from meshnet.core.spec.own_proxy_fields import DOMAIN, MAX_DOMAINS, TOP_LEVEL
from meshnet.core.spec.own_proxy_fields import FILE as FILE
from meshnet.core.spec.shapes import Field, ScalarList, ScalarType, Section, SectionList, SingleValue

MAX_RULES = 1_000
MAX_MACS = 1_000
MAX_FILES = 64
MAX_MARKS = 16
MAX_CONTAINERS = 64
MAX_LIST_BYTES = 32 << 20
MAX_DOMAIN_LIST_BYTES = 64 << 20
MAX_ENTRIES = 1_000_000
"""In all list files of a spec together."""

SENDER_KEYWORDS = ("any", "private", "attached")
TARGET_KEYWORDS = ("any", "host", "link", "private", "attached")


def _cidr_or_keyword(keywords: tuple[str, ...]) -> Callable[[str], Cidr | str]:
    def parse(text: str) -> Cidr | str:
        if text in keywords:
            return text
        looks_like_address = ":" in text or text[0].isdigit()
        if looks_like_address:
            return parse_cidr(text)
        hint = f"use a CIDR such as 10.0.0.0/8, or one of {', '.join(keywords)}"
        if suggestion := "any" if text in (ALL, "all") else closest_match(text, keywords):
            hint = f"did you mean {suggestion}?"
        elif text == "host":
            hint = 'select the host\'s own traffic with from.users, such as ["*"]'
        elif "." in text:
            hint += "; a name belongs in to.domains, and a file in to.files"
        raise InvalidValue(f"not a CIDR or keyword ({text})", hint)

    return parse


def _or_all(parse: Callable[[str], IdRange | str]) -> Callable[[str], IdRange | str]:
    return lambda text: text if text == ALL else parse(text)


def _parse_interface(text: str) -> str:
    if text == "lo":
        raise InvalidValue("traffic on lo comes from local processes", 'select it with from.users, such as ["*"]')
    if text in ("+", ALL):
        raise InvalidValue(f"'{text}' alone would match every interface", "use from.cidrs: [any] for every client")
    return scalars.parse_interface(text)


def _parse_exit_interface(text: str) -> str:
    if text == "lo":
        raise InvalidValue("traffic on lo goes to this host", "select it with to.cidrs: [host]")
    if text in ("+", ALL):
        raise InvalidValue(f"'{text}' alone would match every interface", "leave to.interfaces out")
    return scalars.parse_interface(text)


def _parse_reply_interface(text: str) -> str:
    if text == "lo" or text.endswith("+"):
        raise InvalidValue(f"replies cannot be routed through {text}", "name each interface in full, such as wg0")
    return scalars.parse_interface(text)


def _senders(**values: Any) -> Senders:
    """Read ``users: "*"`` as ``users: ["*"]``."""
    lists: dict[str, Any] = {key: (ALL,) if entries == ALL else entries for key, entries in values.items()}
    return Senders(**lists)


def _targets(files: tuple[str, ...] = (), **values: Any) -> Targets:
    return Targets(files=tuple(map(ListFile, files)), **values)


def _domain_file(path: str, subdomains: bool | None = None) -> ListFile:
    return ListFile(path, domains=PackedDomains(), subdomains=subdomains)


SENDER_CIDR = ScalarType("senderCidr", "a CIDR or a keyword", "192.168.1.0/24", _cidr_or_keyword(SENDER_KEYWORDS))
TARGET_CIDR = ScalarType("targetCidr", "a CIDR or a keyword", "private", _cidr_or_keyword(TARGET_KEYWORDS))
SENDER_USER = ScalarType("senderUser", fields.USER.description, "www-data", _or_all(scalars.parse_user))
SENDER_GROUP = ScalarType("senderGroup", fields.GROUP.description, "staff", _or_all(scalars.parse_group))
INTERFACE = ScalarType("interface", "an interface name", "br-lan", _parse_interface)
ACTION_SYNONYMS = {
    **dict.fromkeys(("allow", "accept", "bypass", "return"), "direct"),
    **dict.fromkeys(("deny", "block", "drop"), "reject"),
    "dnat": "forward",
}
ACTION = ScalarType(
    "action",
    "an action",
    "tproxy",
    scalars.choice("tproxy", "redirect", "reject", "direct", "forward", "proxy", synonyms=ACTION_SYNONYMS),
)
EXIT_INTERFACE = ScalarType("exitInterface", "an interface name", "wg0", _parse_exit_interface)
REPLY_INTERFACE = ScalarType("replyInterface", "an interface name", "wg0", _parse_reply_interface)

PROXY = (
    Field("marks", ScalarList(MARK, MAX_MARKS), "Packet marks that the proxy sets on its sockets. All bits count."),
    Field("users", ScalarList(fields.USER, MAX_IDS), "Users that the proxy runs as."),
    Field("groups", ScalarList(fields.GROUP, MAX_IDS), "Primary groups that the proxy runs as."),
    Field("cgroups", ScalarList(CGROUP, MAX_CGROUPS), "Cgroups that the proxy runs in or below."),
    Field(
        "originalSource",
        SingleValue(BOOL),
        "Whether the proxy connects to servers from its client's address. Implies a return path.",
    ),
    Field("originalPort", SingleValue(BOOL), "Whether it also uses its client's TCP port. Requires originalSource."),
    Field(
        "ports", SingleValue(PORTS), "The range from which action: proxy takes its ports. The default is 61000-64999."
    ),
)

SENDERS = (
    Field(
        "interfaces",
        ScalarList(INTERFACE, MAX_INTERFACES, min_items=1),
        "Arriving traffic, by interface. A trailing + matches any suffix.",
    ),
    Field("cidrs", ScalarList(SENDER_CIDR, MAX_CIDRS, min_items=1), "Arriving traffic, by source address."),
    Field("macs", ScalarList(MAC, MAX_MACS, min_items=1), "Arriving traffic, by source MAC address."),
    Field(
        "containers",
        ScalarList(CONTAINER, MAX_CONTAINERS, min_items=1),
        "Arriving traffic, by Docker or podman container: its name, its id, or its Compose service.",
    ),
    Field(
        "users",
        ScalarList(SENDER_USER, MAX_IDS, keyword=ALL, min_items=1),
        'Local traffic, by user. Use "*" for every process.',
    ),
    Field("groups", ScalarList(SENDER_GROUP, MAX_IDS, keyword=ALL, min_items=1), "Local traffic, by primary group."),
    Field("cgroups", ScalarList(CGROUP, MAX_CGROUPS, min_items=1), "Local traffic, by cgroup or parent cgroup."),
)

PATH = Field("path", SingleValue(FILE), "The file, relative to the spec.")
SUBDOMAINS = Field("subdomains", SingleValue(BOOL, optional=True), "Whether each entry means a name and all below it.")
DOMAIN_FILE = Section(_domain_file, (PATH, SUBDOMAINS))

TARGETS = (
    Field(
        "cidrs",
        ScalarList(TARGET_CIDR, MAX_CIDRS, min_items=1),
        "Destination addresses. Without cidrs, files and domains, the rule applies to any, and forward to host.",
    ),
    Field(
        "files",
        ScalarList(FILE, MAX_FILES, min_items=1),
        "Files with more destination CIDRs, one on each line. Paths are relative to the spec.",
    ),
    Field("ports", ScalarList(PORTS, fields.MAX_PORTS, min_items=1), "Destination ports. Only TCP and UDP have them."),
    Field(
        "domains",
        ScalarList(DOMAIN, MAX_DOMAINS, min_items=1),
        "Destination names, for proxy, direct and reject. *.example.org is every name below example.org.",
    ),
    Field(
        "domainFiles",
        SectionList(DOMAIN_FILE, MAX_FILES, ("path",), ListFile("names.txt"), short_form=PATH, min_items=1),
        "Files with more names, relative to the spec. With subdomains: true, each entry means a name and all below it.",
    ),
    Field(
        "interfaces",
        ScalarList(EXIT_INTERFACE, len(labels.BOUND), min_items=1),
        "For direct: the interfaces that the traffic is routed through. A trailing + matches any suffix.",
    ),
)

RULE = (
    Field("from", Section(_senders, SENDERS), "Who opens the connection. Required, except for direct.", "senders"),
    Field("to", Section(_targets, TARGETS), "Where the connection goes."),
    Field(
        "transport",
        SingleValue(fields.TRANSPORT),
        'The default is "tcp" for redirect, and "all" otherwise. For proxy, reject and direct, "all" is every '
        "IP protocol.",
    ),
    Field(
        "action",
        SingleValue(ACTION),
        '"proxy" lets meshnet\'s own proxy relay the connection. For another proxy, '
        '"tproxy" delivers it unchanged, and "redirect" rewrites the destination. "reject" refuses the '
        'connection at once. "direct" exempts it from the later rules of this spec. "forward" sends it on to address, '
        "and keeps its source.",
    ),
    Field(
        "via",
        ScalarList(fields.NAME, 8, min_items=1, allows_single=True, keeps_single=True),
        "For proxy: one of upstreams, or a list, of which the first that works is used. Without it, the proxy "
        "connects directly.",
    ),
    Field(
        "port",
        SingleValue(fields.PORT),
        "The proxy's port, required for tproxy and redirect. For forward, the server's port if it differs.",
    ),
    Field(
        "address",
        ScalarList(fields.SERVER_ADDRESS, 2, min_items=1, allows_single=True),
        "The server for forward: one address, or one for each family.",
    ),
    Field(
        "hairpin",
        SingleValue(BOOL),
        "For forward: clients on the server's own subnet get this host's address, so that their replies return.",
    ),
)

ROUTING = (
    *(field for field in fields.ROUTING if field.key not in ("table", "replyTable")),
    Field(
        "replyInterfaces",
        ScalarList(REPLY_INTERFACE, len(LINK_TABLES)),
        "A connection that arrives on one of these interfaces is answered through it, and keeps its source.",
    ),
)

HOST = Section(
    HostSpec,
    (
        Field("name", SingleValue(fields.NAME), "Name of the spec. Specs with different names are active together."),
        Field("proxy", Section(HostProxy, PROXY), "Identifies the proxy's own traffic, by any one of these lists."),
        Field(
            "rules",
            SectionList(Section(HostRule, RULE), MAX_RULES, ("action",), HostRule("direct"), is_ordered=True),
            "What happens to new connections. The first rule that matches decides.",
        ),
        Field("routing", Section(Routing, ROUTING), "Replies to a proxy or tunnel that keeps its clients' addresses."),
        *TOP_LEVEL,
    ),
)
