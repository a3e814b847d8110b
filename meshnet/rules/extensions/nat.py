"""Translated addresses and ports: iptables `-j REDIRECT`, `DNAT`, `SNAT` and `MASQUERADE`, nft `redirect to`, `dnat`,
`snat` and `masquerade`."""

from __future__ import annotations

from meshnet.model.cidr import format_address
from meshnet.model.value import value
from meshnet.rules.fields import Spans
from meshnet.rules.match import Target, format_number_range
from meshnet.rules.parsing import (
    UnknownSyntax,
    check_options,
    parse_ip,
    parse_number,
    parse_range,
    parses_iptables_target,
    parses_nft_statement,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.ports import PortRange
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Action, NftContext, Simulator
    from meshnet.rules.nft_tokens import NftTokens

    Kind = Literal["REDIRECT", "DNAT", "SNAT", "MASQUERADE"]

FLAGS = ("--random", "--random-fully", "--persistent")
NFT_FLAGS = {"random": "--random", "fully-random": "--random-fully", "persistent": "--persistent"}


@value
class Translate(Target):
    """A new destination or source for a connection.

    ``addresses`` None keeps the address; REDIRECT and MASQUERADE choose it themselves. ``shift`` is the base of a
    range of ports that keeps distances (``--to-destination :80-90/8080``).
    """

    kind: Kind
    addresses: tuple[int, int] | None = None
    ports: tuple[int, int] | None = None
    shift: int | None = None
    flags: tuple[str, ...] = ()

    ends_chain = True
    affects_later_tables = True

    @property
    def changes_source(self) -> bool:
        return self.kind in ("SNAT", "MASQUERADE")

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        for item in self.addresses or ():
            yield from (("source", Spans(((item, item),))), ("destination", Spans(((item, item),))))
        for ports in (self.ports, *((item, item) for item in self.ports)) if self.ports else ():
            yield from (("source_port", Spans((ports,))), ("port", Spans((ports,))))

    def to_iptables(self, family: Family) -> str:
        words: list[str] = [self.kind]
        if self.kind in ("REDIRECT", "MASQUERADE"):
            words += [f"--to-ports {format_number_range(*self.ports)}"] if self.ports else []
        else:
            words += ["--to-destination" if self.kind == "DNAT" else "--to-source", self._ends(family)]
        return " ".join([*words, *self.flags])

    def _ends(self, family: Family) -> str:
        addresses = ""
        if self.addresses is not None:
            addresses = "-".join(format_address(family, item) for item in dict.fromkeys(self.addresses))
        if not self.ports:
            return addresses
        addresses = f"[{addresses}]" if family == 6 and addresses else addresses
        return f"{addresses}:{format_number_range(*self.ports)}" + (f"/{self.shift}" if self.shift is not None else "")

    def to_nft(self, rule: NftContext) -> str:
        if self.kind != "REDIRECT" or self.ports is None:
            return Target.to_nft(self, rule)
        return f"redirect to :{format_number_range(*self.ports)}"

    def build_action(self, world: Simulator) -> Action:
        return lambda p: world.translate(p, self)


def redirect_to(ports: PortRange) -> Translate:
    return Translate("REDIRECT", ports=(ports.first, ports.last))


def _ports(text: str) -> tuple[int, int]:
    return parse_range(text.replace(":", "-"), "-", 65535)


def _flags(options: dict[str, str]) -> tuple[str, ...]:
    return tuple(name for name in FLAGS if name in options)


@parses_iptables_target("REDIRECT")
def redirect_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    check_options(options, "--to-ports", "--to-port", *FLAGS)
    text = options.get("--to-ports", options.get("--to-port"))
    return Translate("REDIRECT", ports=_ports(text) if text is not None else None, flags=_flags(options))


@parses_iptables_target("MASQUERADE")
def masquerade_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    text = check_options(options, "--to-ports", *FLAGS).get("--to-ports")
    return Translate("MASQUERADE", ports=_ports(text) if text is not None else None, flags=_flags(options))


@parses_iptables_target("DNAT")
def dnat_from_iptables(options: dict[str, str], family: Family) -> Target:
    return _to(
        check_options(options, "--to-destination", *FLAGS).get("--to-destination", "?"), "DNAT", family, _flags(options)
    )


@parses_iptables_target("SNAT")
def snat_from_iptables(options: dict[str, str], family: Family) -> Target:
    return _to(check_options(options, "--to-source", *FLAGS).get("--to-source", "?"), "SNAT", family, _flags(options))


def _to(text: str, kind: Kind, family: Family, flags: tuple[str, ...]) -> Translate:
    """``[address[-address]][:port[-port[/base]]]``; IPv6 writes the addresses in brackets when ports follow."""
    if family == 6:
        inside, bracket, rest = text[1:].partition("]") if text.startswith("[") else (text, "", "")
        addresses, port_text = inside, rest.removeprefix(":") if bracket else ""
    else:
        addresses, _, port_text = text.partition(":")
    first, dash, last = addresses.partition("-")
    pair = None
    if first:
        low = parse_ip(first.strip("[]"), family)
        pair = low, parse_ip(last.strip("[]"), family) if dash else low
    span_text, slash, base = port_text.partition("/")
    shift = parse_number(base, 65535) if slash else None
    return Translate(kind, pair, _ports(span_text) if span_text else None, shift, flags)


def parse_nft_endpoint(words: NftTokens) -> tuple[int | None, tuple[int, int] | None]:
    """``[ip|ip6] to ADDRESS``, ``to :PORT`` or ``to ADDRESS:PORT``; None for what isn't said."""
    from meshnet.rules.nft_tokens import parse_element

    families: dict[str, Family] = {"ip": 4, "ip6": 6}
    family = families.get(words.peek())
    if family is not None:
        words.position += 1
        words.restrict_family(family)
    if not words.consume("to"):
        return None, None
    text = words.next()
    if text.startswith(":"):
        return None, parse_element("inet_service", text[1:])
    six = text.startswith("[") or text.count(":") > 1
    if text.startswith("["):
        host, _, port = text[1:].partition("]")
        port = port.removeprefix(":")
    else:
        host, _, port = (text, "", "") if six else text.partition(":")
    low, high = parse_element("ipv6_addr" if six else "ipv4_addr", host)
    if low != high:
        raise UnknownSyntax
    words.restrict_family(6 if six else 4)
    return low, parse_element("inet_service", port) if port else None


@parses_nft_statement(*(name.lower() for name in ("REDIRECT", "MASQUERADE", "DNAT", "SNAT")))
def from_nft(words: NftTokens) -> Target:
    kinds: dict[str, Kind] = {"redirect": "REDIRECT", "masquerade": "MASQUERADE", "dnat": "DNAT", "snat": "SNAT"}
    kind = kinds[words.keywords[0]]
    item, ports = parse_nft_endpoint(words)
    if (item is None and ports is None) if kind in ("DNAT", "SNAT") else item is not None:
        raise UnknownSyntax
    flags = []
    while words.peek() in (*NFT_FLAGS, ","):
        flags.append(words.next())
    pair = None if item is None else (item, item)
    return Translate(kind, pair, ports, flags=tuple(NFT_FLAGS[flag] for flag in flags if flag != ","))
