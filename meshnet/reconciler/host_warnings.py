"""Reasons why a spec will not work on this host, although its rules load. The per-pod programs skip these checks."""

from collections.abc import Iterator

from meshnet.compiler.common import replies_from_localhost, uses_outbound_tproxy
from meshnet.kernel import links, tproxy_settings
from meshnet.kernel.netlink.address_conflicts import find_address_conflict
from meshnet.kernel.netlink.interfaces import read_interfaces
from meshnet.model.cidr import Family
from meshnet.model.errors import MeshnetError
from meshnet.model.host import FORWARDING_SYSCTLS
from meshnet.model.routing import LocalAddress
from meshnet.model.spec import Spec
from meshnet.model.text import printable
from meshnet.reconciler.lockout import lockout_warnings
from meshnet.reconciler.session import Session
from meshnet.spec.warnings import local_client_warnings

Families = tuple[Family, ...]
MAX_WARNINGS_PER_CHECK = 10


def host_warnings(session: Session, spec: Spec, *, follows_restarts: bool = False) -> tuple[str, ...]:
    """Return the warnings. ``follows_restarts`` means that a unit applies the spec before each start of a service."""
    spec, families = session.resolve(spec)
    warnings = [] if follows_restarts else list(_recreated_cgroups(spec))
    warnings += local_client_warnings(spec)
    for subject, check in CHECKS.items():
        try:
            warnings += list(check(session, spec, families))[:MAX_WARNINGS_PER_CHECK]
        except (MeshnetError, OSError) as error:
            warnings.append(f"cannot check {subject}: {error}")
    return tuple(warnings)


def _transient_cgroups(spec: Spec) -> list[str]:
    """Return the cgroups that systemd deletes when their unit stops."""
    paths = () if spec.outbound.cgroups == "*" else spec.outbound.cgroups
    return [path for path in paths if any(part.endswith((".service", ".scope")) for part in path.split("/"))]


def _recreated_cgroups(spec: Spec) -> Iterator[str]:
    if paths := _transient_cgroups(spec):
        yield (
            f"a restart of {', '.join(paths)} ends its interception, because systemd creates a new cgroup. "
            "Install the unit that `meshnet systemd` prints, or select a slice or a user"
        )


def _legacy_cgroups(session: Session, spec: Spec, _: Families) -> Iterator[str]:
    if session.backend in ("iptables-legacy", "libiptc") and (paths := _transient_cgroups(spec)):
        yield (
            f"while {', '.join(paths)} is stopped, other programs can't change the iptables-legacy tables that refer "
            "to its cgroup. Select a slice or a user, or use --backend nftables"
        )


def _bridges(session: Session, spec: Spec, families: Families) -> Iterator[str]:
    return map(str, tproxy_settings.bridges_defeating_tproxy(session.namespace, spec, families))


def _source_validation(session: Session, spec: Spec, families: Families) -> Iterator[str]:
    if 4 in families and (names := tproxy_settings.interfaces_rejecting_marks(session.namespace, spec)):
        keys = [
            f"net.ipv4.conf.{printable(scope).replace('.', '/')}.src_valid_mark"
            for scope in ("all", *names)
            if links.read_sysctl(session.namespace, f"net/ipv4/conf/{scope}/src_valid_mark") != "0"
        ]
        yield (
            f"src_valid_mark makes the kernel drop the IPv4 packets that meshnet marks on "
            f"{printable(', '.join(names))}. Set {' and '.join(keys)} to 0 (wg-quick and some CNI plugins turn it on)"
        )


def _guests(_: Session, spec: Spec, __: Families) -> Iterator[str]:
    if not (uses_outbound_tproxy(spec) or spec.outbound.original_source):
        return  # in a pod, the interface of a VM appears later
    interfaces = read_interfaces()
    for pattern in spec.interfaces.all_guests:
        guests = [interface for interface in interfaces if tproxy_settings.matches([pattern], interface.name)]
        bridges = {interface.name for interface in interfaces if interface.kind in ("bridge", "bond")}
        if not guests:
            yield f"the guest interface {pattern} does not exist, so nothing is intercepted there. See `ip link`"
        for guest in guests:
            if guest.master in bridges and not tproxy_settings.matches(spec.interfaces.all_guests, guest.master):
                master = printable(guest.master)
                yield f"the guest interface {pattern} is a port of {master}, which gets its packets. List {master}"
                break


def _forwarding(session: Session, spec: Spec, families: Families) -> Iterator[str]:
    if spec.interfaces.all_guests or spec.profile == "istio":
        return
    inbound, outbound = spec.inbound, spec.outbound
    addresses = [address for address in links.addresses(session.namespace) if address.is_reachable]
    routed = [
        {address.link for address in addresses if address.family == family}
        for family in families
        if links.read_sysctl(session.namespace, FORWARDING_SYSCTLS[family]) != "0"
    ]
    hint = "For a gateway, list the clients' interfaces in interfaces.guest"
    if inbound.active:
        # A pod inherits forwarding from its node, but has a single interface.
        is_router = any(len(names) > 1 for names in routed)
        if is_router and "tproxy" in (inbound.mode, outbound.mode):
            yield f"this host forwards packets, and forwarded connections count as inbound ones. {hint}"
    elif any(routed) and uses_outbound_tproxy(spec) and outbound.users == outbound.cgroups == "*":
        yield f"this host forwards packets, but only its own connections are intercepted. {hint}"


def _localhost_backends(session: Session, spec: Spec, families: Families) -> Iterator[str]:
    names = session.facts.localnet_interfaces
    if spec.routing.return_path and 4 in families and names and "all" not in names and not replies_from_localhost(spec):
        yield (
            f"backends on 127.0.0.1 can't answer clients on other interfaces than {printable(', '.join(names))}: "
            "meshnet leaves out its rule for them, because route_localnet is on there. "
            "Bind the backend to one of the host's addresses, or turn route_localnet off and apply again"
        )


def _passthrough_owners(session: Session, spec: Spec, families: Families) -> Iterator[str]:
    if not (spec.inbound.active or spec.inbound.udp_active):
        return
    owners = dict.fromkeys(session.facts.node, "it is the node's address")
    owners |= dict.fromkeys((*session.facts.resolvers, *spec.dns.resolvers), "it is a name server")
    for address in map(spec.passthrough.for_family, families):
        if LocalAddress(address).is_routable and (reason := find_address_conflict(address) or owners.get(address)):
            yield (
                f"passthrough.ipv{address.family} would make {address.address} unreachable, but {reason}. "
                "Use an address that no host in your network has"
            )


CHECKS = {
    "for ports without a proxy": lambda session, spec, families: lockout_warnings(session.namespace, spec, families),
    "br_netfilter": _bridges,
    "src_valid_mark": _source_validation,
    "the guest interfaces": _guests,
    "forwarding": _forwarding,
    "route_localnet": _localhost_backends,
    "the passthrough addresses": _passthrough_owners,
    "the cgroups": _legacy_cgroups,
}
