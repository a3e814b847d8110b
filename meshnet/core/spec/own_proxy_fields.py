"""The fields of ``kind: Host`` that meshnet's own proxies serve, and the checks across them."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from meshnet.core.model.cidr import ADDRESS_BITS, LINK_LOCAL, LOOPBACK, MULTICAST, Cidr, Family, parse_cidr
from meshnet.core.model.domains import parse_domain
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.host_spec import HostRule, HostSpec
from meshnet.core.model.observed import containers
from meshnet.core.model.own_proxy import Names, SocketRange, UnwrapEntry, Upstream, parse_listen, parse_target
from meshnet.core.model.ports import parse_decimal
from meshnet.core.model.proxy_address import MAX_CREDENTIAL_BYTES, parse_proxy_url
from meshnet.core.model.resolver_address import parse_resolver
from meshnet.core.spec import fields, scalars
from meshnet.core.spec.check import Conflict
from meshnet.core.spec.nearest import closest_match
from meshnet.core.spec.shapes import Field, ScalarList, ScalarType, Section, SectionList, SectionMap, SingleValue

MAX_UPSTREAMS = 32
MAX_UNWRAPS = 64
MAX_LISTENERS = 16
MAX_DOMAINS = 10_000
MAX_CONNECTIONS = 100_000
MAX_WORKERS = 64
MIN_NAME_BITS = 10
ACTIONS_WITH_DOMAINS = ("proxy", "direct", "reject")


def _parse_url(text: str) -> str:
    if "@" in text:
        hint = "the spec is stored and shown, so set user and passwordFile instead"
        raise InvalidValue("the URL must not contain a user or a password", hint)
    if "://" not in text:
        raise InvalidValue("the URL has no scheme", "start it with http://, https:// or socks5://")
    return str(parse_proxy_url(text, "URL"))


def _parse_container(text: str) -> str:
    if not containers.NAME.fullmatch(text):
        raise InvalidValue(f"invalid container name ({text})", "use a name from `docker ps`, without wildcards")
    return text


def _synthetic_range(family: Family) -> Callable[[str], Cidr]:
    def parse(text: str) -> Cidr:
        cidr = parse_cidr(text)
        longest = ADDRESS_BITS[family] - MIN_NAME_BITS
        if cidr.family != family or cidr.prefix > longest:
            raise InvalidValue(f"unsuitable range ({text})", f"use an IPv{family} CIDR of /{longest} or larger")
        special = (Cidr(family, 0, ADDRESS_BITS[family]), LOOPBACK[family], LINK_LOCAL[family], MULTICAST[family])
        if any(cidr.covers(other) or other.covers(cidr) for other in special):
            raise InvalidValue(f"the range has special addresses ({text})", "use unicast addresses that no host has")
        return cidr

    return parse


def _count(limit: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        number = parse_decimal(text)
        if number is None or not 1 <= number <= limit:
            raise InvalidValue(f"invalid number ({text})", f"use 1 to {limit}")
        return number

    return parse


FILE = ScalarType("file", "a path", "direct.txt", str, max_length=1024)
CONTAINER = ScalarType("container", "a container name", "web", _parse_container)
DOMAIN = ScalarType("domain", "a name or a pattern", '"*.example.org"', parse_domain, max_length=300)
URL = ScalarType("url", "a URL", "socks5://127.0.0.1:1080", _parse_url, max_length=2048)
LOGIN = ScalarType("login", "a user name", "bob", str, max_length=MAX_CREDENTIAL_BYTES)
LISTEN = ScalarType("listen", "an address and ports", '"127.0.0.1:2525"', parse_listen)
TARGET = ScalarType("target", "an address, with or without a port", '"127.0.0.1:25"', parse_target)
UDP_HEADERS = ScalarType("udpHeaders", "a mode", "first", scalars.choice("auto", "first", "every"))
CONNECTIONS = ScalarType("connections", "a number", "1000", _count(MAX_CONNECTIONS))
WORKERS = ScalarType("workers", "a number", "2", _count(MAX_WORKERS))
RESOLVER = ScalarType("address", "an address", "192.0.2.53", parse_resolver)
RANGE4 = ScalarType("ipv4Cidr", "an IPv4 CIDR", "198.19.0.0/16", _synthetic_range(4))
RANGE6 = ScalarType("ipv6Cidr", "an IPv6 CIDR", "2001:2:0:1::/64", _synthetic_range(6))

UPSTREAM = (
    Field("url", SingleValue(URL), "The proxy, as http://, https:// or socks5:// with a host and a port."),
    Field("user", SingleValue(LOGIN), "The user name, if the proxy asks for one."),
    Field("passwordFile", SingleValue(FILE), "A file whose first line is the password. Relative to the spec."),
)

ADDRESS_MODE = ScalarType("addressMode", "synthetic or real", "real", scalars.choice("synthetic", "real"))
NAMES = (
    Field(
        "addresses",
        SingleValue(ADDRESS_MODE),
        'With "real", a name in a direct rule gets its real addresses, which the kernel then lets pass. '
        'The default is "synthetic".',
    ),
    Field("ipv4", SingleValue(RANGE4), "The IPv4 range. The default is 198.18.0.0/15."),
    Field("ipv6", SingleValue(RANGE6), "The IPv6 range. The default is 2001:2::/48."),
    Field(
        "resolver",
        SingleValue(RESOLVER),
        "The DNS server to ask through an upstream. The default is the one that the client asked, or else the host's, "
        "unless it is local or private.",
    ),
)

UNWRAP = (
    Field(
        "listen",
        ScalarList(LISTEN, MAX_LISTENERS, min_items=1, allows_single=True),
        "Where the sender connects: an address with a port or a range of ports. [::] includes IPv4.",
    ),
    Field(
        "to",
        ScalarList(TARGET, 2, min_items=1, allows_single=True),
        "The application: one address, or one for each family. Without a port, it gets the listener's. "
        "A range of ports must be as long as that of listen.",
    ),
    Field(
        "trust",
        ScalarList(fields.CIDR, fields.MAX_CIDRS, min_items=1, allows_single=True),
        "The senders, which can claim any client's address. All others are refused.",
    ),
    Field("transport", SingleValue(fields.TRANSPORT), 'The default is "tcp".'),
    Field("container", SingleValue(CONTAINER), "The container that to is in. It is followed across restarts."),
    Field("udpHeaders", SingleValue(UDP_HEADERS), "Which datagrams of a sender's socket have a header."),
    Field("maxConnections", SingleValue(CONNECTIONS), "The limit on connections or UDP flows in each process."),
    Field("workers", SingleValue(WORKERS), "Processes that relay TCP. The default is one for each core, up to 4."),
)

EXAMPLE_UNWRAP = UnwrapEntry(
    (parse_listen("127.0.0.1:2525"),), (parse_target("127.0.0.1:25"),), (parse_cidr("127.0.0.1"),)
)

TOP_LEVEL = (
    Field(
        "upstreams",
        SectionMap(
            SectionList(Section(Upstream, UPSTREAM), MAX_UPSTREAMS, ("url",), Upstream(url=URL.example)), fields.NAME
        ),
        "The proxies that rules can name in via.",
    ),
    Field("names", Section(Names, NAMES), "How names are looked up, and the addresses that stand for them."),
    Field(
        "unwrap",
        SectionList(Section(UnwrapEntry, UNWRAP), MAX_UNWRAPS, ("listen", "to", "trust"), EXAMPLE_UNWRAP),
        "Listeners that turn a PROXY protocol header into the source address, as `meshnet unwrap` does.",
    ),
)


def find_own_proxy_conflicts(spec: HostSpec) -> Iterator[Conflict]:
    for index, rule in enumerate(spec.rules):
        yield from _check_rule(spec, rule, f"rules[{index}]")
    for upstream in spec.upstreams:
        path = f"upstreams.{upstream.name}"
        if upstream.password_file and not upstream.user:
            yield Conflict(f"{path}.passwordFile", "a password needs a user", "add user", (path,))
    for index, entry in enumerate(spec.unwrap):
        yield from _check_unwrap(entry, spec.unwrap[:index], f"unwrap[{index}]")


def _check_rule(spec: HostSpec, rule: HostRule, path: str) -> Iterator[Conflict]:
    action = f"{path}.action"
    via = f"{path}.via"
    upstreams = spec.upstreams_of(rule)
    if rule.action == "proxy" and rule.port is not None:
        hint = f"remove it, or select the destination port with to: {{ports: [{rule.port}]}}"
        yield Conflict(f"{path}.port", "action proxy chooses its own port", hint, (action,))
    if rule.to.has_domains and rule.action not in ACTIONS_WITH_DOMAINS:
        message = f"action {rule.action} can't select by name"
        yield Conflict(action, message, "use action: proxy with via, or select addresses", (action,))
    if rule.via is None:
        return
    if rule.action != "proxy":
        yield Conflict(via, f"action {rule.action} has no upstream", "use action: proxy, or remove it", (action,))
    elif not rule.upstreams:
        yield Conflict(via, "list must not be empty", "name an upstream, or remove it", ())
    elif unknown := [name for name in rule.upstreams if spec.upstream(name) is None]:
        for name in unknown:
            suggestion = closest_match(name, [upstream.name for upstream in spec.upstreams])
            hint = f"did you mean {suggestion}?" if suggestion else f"add upstreams: {{{name}: {{url: …}}}}"
            yield Conflict(via, f"unknown upstream ({name})", hint, ("upstreams",))
    elif rule.transport == "udp":
        hint = "use a SOCKS5 upstream, or action: reject"
        for upstream in (upstream for upstream in upstreams if not upstream.carries_udp):
            yield Conflict(via, f"{upstream.name} is an HTTP proxy, which can't carry UDP", hint, ("upstreams",))


def _check_unwrap(entry: UnwrapEntry, earlier: tuple[UnwrapEntry, ...], path: str) -> Iterator[Conflict]:
    if len({target.address.family for target in entry.to}) < len(entry.to):
        yield Conflict(f"{path}.to", "two addresses of one family", "use one for each family", ())
    try:
        entry.port_shift()
    except InvalidValue as error:
        yield Conflict(f"{path}.to", error.message, error.hint, ())
    if entry.udp_headers and "udp" not in entry.transports:
        yield Conflict(f"{path}.udpHeaders", "only UDP has this option", "add transport: udp, or remove it", ())
    for listen in entry.listen:
        targets = (SocketRange(target.address, target.ports or listen.ports) for target in entry.to)
        if entry.container is None and any(_overlap(listen, target) for target in targets):
            hint = "give the application another port or address, or name its container"
            yield Conflict(f"{path}.to", f"this is the address of listen ({listen})", hint, ())
        for index, other in enumerate(earlier):
            shared_transports = set(entry.transports) & set(other.transports)
            if shared_transports and any(_overlap(listen, other_listen) for other_listen in other.listen):
                yield Conflict(f"{path}.listen", f"unwrap[{index}] also listens on {listen}", "use other ports", ())


def _overlap(first: SocketRange, second: SocketRange) -> bool:
    """Return whether two listeners would share a socket. A target of another host may have a wildcard's port."""
    assert first.ports and second.ports
    addresses = {first.address, second.address}
    local = {address for address in addresses if not address.network or LOOPBACK[address.family].covers(address)}
    has_wildcard = local == addresses and any(not address.network for address in addresses)
    is_same_host = len(addresses) == 1 or (has_wildcard and first.address.family == second.address.family)
    return is_same_host and first.ports.first <= second.ports.last and second.ports.first <= first.ports.last
