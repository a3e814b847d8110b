"""NAT targets: iptables `-j REDIRECT`, `DNAT`, `SNAT` and `MASQUERADE`, and the nft statements of the same names."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.ports import PortRange
from meshnet.core.model.value import rare_value, value
from meshnet.core.rules.match import Action, Target, format_number_range
from meshnet.core.rules.parsing import (
    SERVICES,
    UnknownSyntax,
    check_options,
    parse_ip,
    parse_number,
    parses_iptables_target,
    parses_nft_statement,
)

if TYPE_CHECKING:
    from meshnet.core.rules.contexts import NftContext, Simulator
    from meshnet.core.rules.fields import Field, Values
    from meshnet.core.rules.nft_tokens import NftTokens
    from meshnet.core.rules.packet import Packet

Kind = Literal["REDIRECT", "DNAT", "SNAT", "MASQUERADE"]

FLAGS = ("--random", "--random-fully", "--persistent")
NFT_FLAGS = {"random": "--random", "fully-random": "--random-fully", "persistent": "--persistent"}


@value
class Translate(Target):
    """Rewrites the destination or source of a connection.

    ``addresses`` and ``ports`` are inclusive ranges, or None if not specified. REDIRECT and MASQUERADE choose the
    address themselves. ``base_port`` is the original port that maps to the first of ``ports``: the 8080 in
    ``--to-destination :80-90/8080``.
    """

    kind: Kind
    addresses: tuple[int, int] | None = None
    ports: tuple[int, int] | None = None
    base_port: int | None = None
    flags: tuple[str, ...] = ()

    ends_chain = True
    affects_later_tables = True

    @property
    def changes_source(self) -> bool:
        return self.kind in ("SNAT", "MASQUERADE")

    @property
    def is_random(self) -> bool:
        return "--random" in self.flags or "--random-fully" in self.flags

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        """Yield the addresses and ports that NAT may write, so that the simulator tries packets with these values.

        Each value is tried as both source and destination.
        """
        from meshnet.core.rules.fields import RangeSet

        for address in self.addresses or ():
            values = RangeSet(((address, address),))
            yield "source", values
            yield "destination", values
        if self.ports:
            first, last = self.ports
            for port_range in ((first, last), (first, first), (last, last)):
                yield "source_port", RangeSet((port_range,))
                yield "port", RangeSet((port_range,))  # the destination port

    def to_iptables(self, family: Family) -> str:
        options: list[str] = [self.kind]
        if self.kind in ("REDIRECT", "MASQUERADE"):
            options += [f"--to-ports {format_number_range(*self.ports)}"] if self.ports else []
        else:
            options += ["--to-destination" if self.kind == "DNAT" else "--to-source", self._format_endpoint(family)]
        return " ".join([*options, *self.flags])

    def _format_endpoint(self, family: Family) -> str:
        """Format the value of ``--to-destination`` or ``--to-source``, such as ``10.0.0.1-10.0.0.9:80``."""
        addresses = ""
        if self.addresses is not None:
            first, last = (format_address(family, address) for address in self.addresses)
            addresses = first if first == last else f"{first}-{last}"
        if not self.ports:
            return addresses
        addresses = f"[{addresses}]" if family == 6 and addresses else addresses
        base_port_suffix = f"/{self.base_port}" if self.base_port is not None else ""
        return f"{addresses}:{format_number_range(*self.ports)}{base_port_suffix}"

    def to_nft(self, context: NftContext) -> str:
        """Raises UnsupportedError for anything but REDIRECT, MASQUERADE, DNAT to one address, and NAT to ports."""
        if self == MASQUERADE:
            return "masquerade"
        if self.addresses and context.family and self == Translate("DNAT", self.addresses[:1] * 2, self.ports):
            return f"dnat {'ip' if context.family == 4 else 'ip6'} to {self._format_endpoint(context.family)}"
        is_plain = self.kind == "REDIRECT" or self == Translate(self.kind, ports=self.ports)
        if self.ports is None or self.kind == "MASQUERADE" or not is_plain:
            return Target.to_nft(self, context)  # raises UnsupportedError
        return f"{self.kind.lower()} to :{format_number_range(*self.ports)}"

    def build_action(self, simulator: Simulator) -> Action:
        return lambda packet: simulator.translate(packet, self)


MASQUERADE = Translate("MASQUERADE")
KEEP_SOURCE = Translate("SNAT", ports=(1, 65535))
_TO_ANY_PORT = Translate("DNAT", ports=(1, 65535))


@rare_value
class KeepDestination(Target):
    """A DNAT to any port. It changes the port only to resolve a clash in conntrack, so it forwards nothing anywhere."""

    ends_chain = True

    def to_iptables(self, family: Family) -> str:
        return _TO_ANY_PORT.to_iptables(family)

    def to_nft(self, context: NftContext) -> str:
        return _TO_ANY_PORT.to_nft(context)

    def build_action(self, simulator: Simulator) -> Action:
        def act(packet: Packet) -> tuple[str, str]:
            was_redirected = packet.redirected
            verdict, _ = simulator.translate(packet, _TO_ANY_PORT)
            if packet.connection is not None and packet.connection.destination_translated:
                return verdict, "DNAT to a free port, because another connection has the same replies"
            packet.redirected = was_redirected
            return verdict, "keep the destination"

        return act


def _classify(target: Translate) -> Target:
    return KeepDestination() if target == _TO_ANY_PORT else target


def redirect_to(ports: PortRange) -> Translate:
    return Translate("REDIRECT", ports=(ports.first, ports.last))


def _parse_ports(text: str) -> tuple[int, int]:
    """Parse ``port``, ``first-last`` or a service name into ``(first, last)``."""
    if text in SERVICES:
        return SERVICES[text], SERVICES[text]
    return _ordered([parse_number(bound, maximum=65535) for bound in text.split("-")])


def _ordered(bounds: list[int]) -> tuple[int, int]:
    """Return one or two numbers as a range. Raises UnknownSyntax for more, or if the first is the larger."""
    if len(bounds) > 2 or bounds[0] > bounds[-1]:
        raise UnknownSyntax
    return bounds[0], bounds[-1]


def _expand_abbreviation(options: dict[str, str], full_name: str) -> dict[str, str]:
    """iptables accepts any prefix of an option, and ``--to`` is common in scripts."""
    expanded = {full_name if full_name.startswith(name) else name: text for name, text in options.items()}
    if len(expanded) < len(options) or any(expanded.get(flag) for flag in FLAGS):
        raise UnknownSyntax
    return check_options(expanded, full_name, *FLAGS)


def _nat_flags(options: dict[str, str]) -> tuple[str, ...]:
    return tuple(name for name in FLAGS if name in options)


@parses_iptables_target("REDIRECT")
def redirect_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    text = _expand_abbreviation(options, "--to-ports").get("--to-ports")
    return Translate("REDIRECT", ports=_parse_ports(text) if text is not None else None, flags=_nat_flags(options))


@parses_iptables_target("MASQUERADE")
def masquerade_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    text = _expand_abbreviation(options, "--to-ports").get("--to-ports")
    return Translate("MASQUERADE", ports=_parse_ports(text) if text is not None else None, flags=_nat_flags(options))


@parses_iptables_target("DNAT")
def dnat_from_iptables(options: dict[str, str], family: Family) -> Target:
    options = _expand_abbreviation(options, "--to-destination")
    if "--to-destination" not in options:
        raise UnknownSyntax
    return _classify(_parse_translation(options["--to-destination"], "DNAT", family, _nat_flags(options)))


def plain_dnat(endpoint: str, family: Family) -> Translate | None:
    """Return DNAT to an IPv4 ``address:port``, which a node has for each endpoint, or None for any other text."""
    host, _, port = endpoint.partition(":")
    try:
        address = parse_ip(host, family)
        number = parse_number(port, 65535)
    except UnknownSyntax:
        return None
    return Translate("DNAT", (address, address), (number, number), None, ())


@parses_iptables_target("SNAT")
def snat_from_iptables(options: dict[str, str], family: Family) -> Target:
    options = _expand_abbreviation(options, "--to-source")
    if "--to-source" not in options:
        raise UnknownSyntax
    return _parse_translation(options["--to-source"], "SNAT", family, _nat_flags(options))


def _parse_translation(text: str, kind: Kind, family: Family, flags: tuple[str, ...]) -> Translate:
    """Parse ``[address[-address]][:port[-port[/base]]]`` into a DNAT or SNAT target.

    IPv6 addresses are in square brackets if a port follows.
    """
    addresses, port_text = _split_endpoint(text, family)
    address_range = _ordered([parse_ip(bound, family) for bound in addresses.split("-")]) if addresses else None
    if port_text is None:
        return Translate(kind, address_range, flags=flags)
    ports, is_shifted, base_port = port_text.partition("/")
    if is_shifted and kind != "DNAT":
        raise UnknownSyntax
    return Translate(
        kind, address_range, _parse_ports(ports), parse_number(base_port, maximum=65535) if is_shifted else None, flags
    )


def _split_endpoint(text: str, family: Family) -> tuple[str, str | None]:
    """Return the addresses without brackets, and the text after the colon or None if there is none."""
    if family == 6 and text.startswith("["):
        addresses, bracket, rest = text[1:].partition("]")
        if not bracket or rest[:1] not in ("", ":"):
            raise UnknownSyntax
        return addresses, rest[1:] if rest else None
    if family == 6 and text.count(":") != 1:  # a single colon precedes ports, as in :1-65535
        return text, None
    addresses, colon, ports = text.partition(":")
    return addresses, ports if colon else None


def parse_nft_endpoint(tokens: NftTokens) -> tuple[int | None, tuple[int, int] | None]:
    """Parse ``[ip|ip6] to [ADDRESS][:PORTS]`` into ``(address, port range)``. Omitted parts are None."""
    families: dict[str, Family] = {"ip": 4, "ip6": 6}
    family = families.get(tokens.peek())
    if family is not None:
        tokens.position += 1
        tokens.restrict_family(family)
    if not tokens.consume("to") and tokens.keywords[0] not in ("dnat", "snat"):  # OpenWrt leaves out "to"
        return None, None
    text = tokens.next()
    if text == ":":
        text += tokens.next()
    if text.startswith(":") or tokens.keywords == ("redirect",):
        return None, _parse_ports(text.removeprefix(":"))
    family = 6 if text.startswith("[") or text.count(":") > 1 else 4
    host, ports = _split_endpoint(text, family)
    address = parse_ip(host, family)  # address ranges are not supported
    tokens.restrict_family(family)
    return address, None if ports is None else _parse_ports(ports)


@parses_nft_statement("redirect", "masquerade", "dnat", "snat")
def from_nft(tokens: NftTokens) -> Target:
    """Parse a NAT statement, such as ``redirect to :15001`` or ``dnat to 10.0.0.1``."""
    kinds: dict[str, Kind] = {"redirect": "REDIRECT", "masquerade": "MASQUERADE", "dnat": "DNAT", "snat": "SNAT"}
    kind = kinds[tokens.keywords[0]]
    address, ports = parse_nft_endpoint(tokens)
    if kind in ("DNAT", "SNAT") and address is None and ports is None:
        raise UnknownSyntax
    if kind in ("REDIRECT", "MASQUERADE") and address is not None:
        raise UnknownSyntax
    flags = []
    while tokens.peek() in (*NFT_FLAGS, ","):
        flags.append(tokens.next())
    address_range = None if address is None else (address, address)
    nat_flags = tuple(NFT_FLAGS[flag] for flag in flags if flag != ",")
    return _classify(Translate(kind, address_range, ports, None, nat_flags))
