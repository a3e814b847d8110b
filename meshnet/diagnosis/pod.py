"""The pod around rules: a namespace that was looked at, or what is assumed of one, and how its sidecar behaves."""

from __future__ import annotations

from meshnet.diagnosis.packet import POD, Packet, address_of
from meshnet.model import names
from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, parse_address
from meshnet.model.errors import InvalidValue
from meshnet.model.host import LOOPBACK_LINK, Address, Host, Link, Route, RoutingRule
from meshnet.model.marks import Mark
from meshnet.model.ports import PortRange, parse_decimal
from meshnet.model.value import replace, value
from meshnet.rules.conversation import SidecarBehaviour
from meshnet.rules.extensions.connmark import HasConnectionMark, restores_mark, saves_mark
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.tproxy import Tproxy

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.diagnosis.subject import Subject
    from meshnet.model.cidr import Family
    from meshnet.rules.ruleset import RuleSet
    from meshnet.rules.trace import ProxyPorts

    Dialling = Literal["original-source", "passthrough", "loopback"]

PRIORITY, TABLE = 109, 133
FAMILIES: tuple[Family, ...] = (4, 6)
OTHER_LINK = (Address(4, 0xC6120001, 24), Address(6, 0x20010DB8000200000000000000000001, 64))


@value
class PodSettings:
    """What to assume about a pod that isn't looked at, and about its sidecar.

    ``addresses`` are written as ``10.0.0.9/24`` or ``net1=10.1.0.9/24``. ``policy_route`` is whether marked packets are
    led to a local route. ``sidecar`` is how the sidecar calls the application: with the client's address, from the
    passthrough address, or at 127.0.0.1. What is None is taken from the spec, or from what the rules provide for.
    """

    addresses: tuple[str, ...] = ()
    route_localnet: bool | None = None
    src_valid_mark: bool = False
    forward: bool = True
    policy_route: bool = True
    inbound_port: int | None = None
    outbound_port: int | None = None
    dns_port: int | None = None
    sidecar: Dialling | None = None
    sidecar_uid: int | None = None
    sidecar_gid: int | None = None
    sidecar_mark: int | None = None


def host_for(subject: Subject, packet: Packet, settings: PodSettings, *, route_localnet: bool = False) -> Host:
    """Return the namespace that was looked at, or one with the addresses that are named and the routing that the rules
    expect."""
    if subject.host is not None:
        return subject.host
    addresses = _named_addresses(settings.addresses)
    mine = packet.dst if packet.way == "in" else packet.src
    if "eth0" not in addresses and mine and (packet.way == "out" or packet.iface == "eth0") and not _is_loopback(mine):
        addresses["eth0"] = [Address(packet.family, parse_address(mine)[1], 24 if packet.family == 4 else 64)]
    own = addresses.setdefault("eth0", [])
    for family in FAMILIES:
        if not any(item.family == family for item in own):
            own.append(Address(family, parse_address(POD[family])[1], 24 if family == 4 else 64))
    if packet.iface not in addresses and packet.iface != "lo":
        addresses[packet.iface] = list(OTHER_LINK)
    localnet = route_localnet or subject.route_localnet
    links = tuple(
        Link(name, tuple(items), route_localnet=localnet, src_valid_mark=settings.src_valid_mark)
        for name, items in addresses.items()
    )
    lookups, routes, local = _policy(subject) if settings.policy_route else ((), (), ())
    default = tuple(Route(Cidr(family, 0, 0), "eth0") for family in FAMILIES)
    loopback = replace(
        LOOPBACK_LINK,
        addresses=(*LOOPBACK_LINK.addresses, *(Address(b.family, b.network, ADDRESS_BITS[b.family]) for b in local)),
    )
    forwards = FAMILIES if settings.forward else ()
    return Host((loopback, *links), (*default, *routes), lookups, sets=subject.sets, forwards=forwards)


def proxies_for(subject: Subject, settings: PodSettings) -> ProxyPorts:
    """Return the sidecar's ports: the settings', or the subject's."""
    proxies = subject.proxies
    inbound = settings.inbound_port
    return replace(
        proxies,
        inbound=proxies.inbound if inbound is None else PortRange(inbound, inbound),
        outbound=proxies.outbound if settings.outbound_port is None else settings.outbound_port,
        dns=proxies.dns if settings.dns_port is None else settings.dns_port,
    )


def conduct_for(
    subject: Subject, packet: Packet, settings: PodSettings, family: Family
) -> tuple[SidecarBehaviour, str]:
    """Return how the sidecar behaves, and a sentence about what that was taken from."""
    spec = subject.spec
    if spec is not None:
        conduct = SidecarBehaviour(
            next(iter(spec.sidecar.uids), 0),
            next(iter(spec.sidecar.gids), 0),
            inbound_port=spec.inbound.port.first,
            outbound_port=spec.outbound.port,
            udp_port=spec.outbound.udp_port,
            transparent=spec.inbound.mode == "tproxy",
            bind=None if spec.inbound.original_source else spec.passthrough.for_family(family).network,
            uses_client_address=spec.inbound.original_source,
            mark=spec.marks.inbound if spec.inbound.original_source else 0,
            default_mark=spec.sidecar.mark or 0,
        )
        if spec.inbound.connect_to == "loopback":
            conduct = replace(conduct, connect_to=(LOOPBACK_LINK.primary_address(family) or 0, packet.port))
    else:
        conduct = _provided_for(subject.of(family), family)
    match settings.sidecar:
        case "original-source":
            conduct = replace(conduct, uses_client_address=True, bind=None, connect_to=None)
        case "passthrough":
            conduct = replace(conduct, uses_client_address=False, bind=_passthrough(family), connect_to=None, mark=0)
        case "loopback":
            conduct = replace(conduct, connect_to=(LOOPBACK_LINK.primary_address(family) or 0, packet.port))
    sender = packet if packet.way == "in" else Packet()
    changes = {
        "uid": sender.uid if settings.sidecar_uid is None else settings.sidecar_uid,
        "gid": sender.gid if settings.sidecar_gid is None else settings.sidecar_gid,
        "mark": settings.sidecar_mark,
        "inbound_port": settings.inbound_port,
        "outbound_port": settings.outbound_port,
    }
    conduct = replace(conduct, **{name: item for name, item in changes.items() if item is not None})
    way = (
        "keeps the client's address"
        if conduct.uses_client_address
        else "binds an address of its own"
        if conduct.bind
        else "dials"
    )
    mark = conduct.mark or conduct.default_mark
    marked = f", mark {mark:#x}" if mark else ""
    reason = "as the spec says" if spec is not None else "as far as the rules tell; see --sidecar, --uid and --gid"
    return conduct, f"the sidecar runs under uid {conduct.uid}, gid {conduct.gid} and {way}{marked}: {reason}"


def _is_loopback(text: str) -> bool:
    family, address = parse_address(text)
    return LOOPBACK[family].contains(family, address) or (family == 6 and address < 0x10000)


def _named_addresses(words: Iterable[str]) -> dict[str, list[Address]]:
    found: dict[str, list[Address]] = {}
    for word in words:
        link, _, block = word.rpartition("=")
        text, slash, prefix = block.partition("/")
        family, address = address_of(text, "address")
        bits = parse_decimal(prefix) if slash else ADDRESS_BITS[family]
        if bits is None or bits > ADDRESS_BITS[family]:
            raise InvalidValue(f"address: not a prefix length ({word})", f"0 to {ADDRESS_BITS[family]}")
        found.setdefault(link or "eth0", []).append(Address(family, address, bits))
    return found


def _policy(subject: Subject) -> tuple[tuple[RoutingRule, ...], tuple[Route, ...], tuple[Cidr, ...]]:
    """The policy rules and local routes of a spec; for saved rules, those that TPROXY's marks need."""
    if subject.program is not None:
        program = subject.program
        lookups = tuple(RoutingRule(rule.family, PRIORITY, rule.table, rule.mark) for rule in program.policy_rules)
        routes = tuple(Route(route.destination, "lo", route.table, "local") for route in program.local_routes)
        return lookups, routes, tuple(item.address for item in program.loopback_addresses)
    marks = [(held.family, mark) for held in subject.rules for mark in tproxy_marks(held)]
    families = sorted({family for family, _ in marks})
    return (
        tuple(RoutingRule(family, PRIORITY, TABLE, mark) for family, mark in marks),
        tuple(Route(Cidr(family, 0, 0), "lo", TABLE, "local") for family in families),
        (),
    )


def tproxy_marks(held: RuleSet) -> list[Mark]:
    """Return the marks that TPROXY sets, in order and once."""
    targets = [rule.target for rule in held.rules() if isinstance(rule.target, Tproxy) and rule.target.mask]
    return list(dict.fromkeys(Mark(target.mark & target.mask, target.mask) for target in targets))


def _provided_for(held: RuleSet, family: Family) -> SidecarBehaviour:
    """The sidecar that rules provide for: the owner that they name first, and the client's address if they save a mark
    on a connection or give it back; where one half of that is missing, it is what they were meant to do."""
    matches = [item for rule in held.rules() for item in rule.matches]
    owners = [item for item in matches if isinstance(item, Owner)]
    uid = next((item.spans[0][0] for item in owners if item.field == "uid"), names.SIDECAR_ID)
    gid = next((item.spans[0][0] for item in owners if item.field == "gid"), uid)
    if not any(saves_mark(rule) or restores_mark(rule) for rule in held.rules()):
        return SidecarBehaviour(uid, gid, bind=_passthrough(family))
    marks = [mark.number for mark in tproxy_marks(held)]
    restoring = [item for rule in held.rules() if restores_mark(rule) for item in rule.matches]
    marks += [item.numbers[0] for item in restoring if isinstance(item, HasConnectionMark)]
    return SidecarBehaviour(uid, gid, uses_client_address=True, mark=next(iter(marks), 0))


def _passthrough(family: Family) -> int:
    return parse_address(names.PASSTHROUGH4 if family == 4 else names.PASSTHROUGH6)[1]
