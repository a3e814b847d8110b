"""Translate istio-iptables options, from flags, environment variables or annotations, to a Spec.

Parsing is strict, but tolerates what is common in Istio setups: empty list items, spaces around items, port ranges
such as 80:90, and CIDRs with host bits set, such as 127.0.0.1/8.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, cast

from meshnet.core.model import names
from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, enclosing_cidr, parse_address
from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.ports import PortRange, parse_decimal, parse_port, parse_port_range
from meshnet.core.model.spec import (
    NODE,
    ConnectTo,
    Dns,
    Families,
    Inbound,
    InboundMode,
    Interfaces,
    Marks,
    Outbound,
    Profile,
    Routing,
    Sidecar,
    Spec,
    parse_id,
)
from meshnet.core.model.text import printable
from meshnet.core.model.value import rare_value, replace
from meshnet.core.spec.check import command_line_hint, find_conflicts
from meshnet.core.spec.conflict import Conflict
from meshnet.core.spec.dialects.istio_options import RULE_OPTIONS, OptionValue, parse_go_bool

Lookup = Callable[[str], int | None]

SHORT_LIST = 16
"""Every field that an option sets takes this many entries, so most pods needn't load the table of limits."""

MODES: dict[str, InboundMode] = {"REDIRECT": "redirect", "TPROXY": "tproxy", "NONE": "none", "": "redirect"}
OPTION_BY_FIELD = {
    "inbound.port": "inbound-capture-port",
    "inbound.tunnelPort": "inbound-tunnel-port",
    "inbound.ports": "istio-inbound-ports",
    "inbound.excludePorts": "istio-local-exclude-ports",
    "inbound.excludeSources": "exclude-sources",
    "inbound.originalSource": "original-source",
    "inbound.connectTo": "connect-to",
    "outbound.port": "envoy-port",
    "outbound.cidrs": "istio-service-cidr",
    "outbound.excludeCidrs": "istio-service-exclude-cidr",
    "outbound.loopbackCidr": "istio-outbound-ipv4-loopback-cidr",
    "outbound.groups": "istio-outbound-owner-groups",
    "interfaces.guest": "kube-virt-interfaces",
    "marks.inbound": "istio-inbound-tproxy-mark",
    "marks.outbound": "istio-inbound-tproxy-mark",
}
"""Maps spec fields to options, so that a conflict is reported under the name that the user wrote."""

PORT_LISTS = (
    "istio-inbound-ports",
    "istio-local-exclude-ports",
    "istio-outbound-ports",
    "istio-local-outbound-ports-exclude",
)


def no_lookup(name: str) -> int | None:
    """Treat every user or group name as unknown. This is the default when names cannot be looked up."""
    del name
    return None


@rare_value
class IdLookup:
    """Functions that resolve the pod's user and group names to ids. They return None for an unknown name."""

    user: Lookup = no_lookup
    group: Lookup = no_lookup


EMPTY_LOOKUP = IdLookup()


def spec_from_options(
    values: Mapping[str, OptionValue],
    *,
    profile: Profile = "istio",
    families: Families = "auto",
    id_lookup: IdLookup = EMPTY_LOOKUP,
) -> Spec:
    """Build a Spec from option values keyed by long flag name. Raises SpecError listing every invalid option."""
    reader = _OptionReader(values, id_lookup)
    spec = _build_spec(reader, profile, families)
    if not reader.problems:
        has_long_list = reader.longest_list > SHORT_LIST
        # No option sets a field that is meant for hosts.
        for conflict in find_conflicts(spec, check_lengths=has_long_list, check_host_fields=False):
            path_without_index, _, _ = conflict.path.partition("[")
            option = OPTION_BY_FIELD.get(path_without_index, "")
            location = reader.label(option) if option else conflict.path
            reader.problems.append(f"{location}: {conflict.message}: {_hint(conflict)}")
    if reader.problems:
        raise SpecError(reader.problems)
    return spec


def _hint(conflict: Conflict) -> str:
    """Return the fix for a conflict in terms of options, because the user has no spec to edit."""
    if conflict.path == "inbound.originalSource":
        return "select the meshnet profile, or use TPROXY mode"
    if conflict.path == "inbound.connectTo" and "inbound.ports" in conflict.involved:
        return "remove this option, or list the application's ports in -b (includeInboundPorts)"
    return command_line_hint(conflict)


def requested_profile(values: Mapping[str, OptionValue], default: Profile = "istio") -> Profile:
    """Return the profile that the options name or need. Raises SpecError if they name an unknown one."""
    reader = _OptionReader(values, EMPTY_LOOKUP)
    if reader.get_bool("original-source"):
        default = "meshnet"  # Istio's rules have no return path in REDIRECT mode
    profile: Profile = reader.get("profile", _parse_profile, default)
    if reader.problems:
        raise SpecError(reader.problems)
    return profile


def istio_proxy_warnings(values: Mapping[str, OptionValue]) -> list[str]:
    """Return a warning for each option that has no effect if the proxy is Istio's."""
    connect_to = values.get("connect-to")
    if connect_to is None or connect_to.text.strip() != "loopback":
        return []
    return [
        f"{connect_to.label}: this does not make Istio's proxy connect to localhost; "
        "remove it, and set defaultEndpoint to 127.0.0.1:PORT in a Sidecar resource"
    ]


def ignored_item_warnings(values: Mapping[str, OptionValue]) -> list[str]:
    """Return a warning for each list item that Istio accepts, but that the spec leaves out."""
    warnings = (
        f"{values[name].label}: {reason}"
        for name in (*PORT_LISTS, "istio-exclude-interfaces")
        if name in values
        for item in values[name].text.split(",")
        if (reason := _why_ignored(name, item.strip()))
    )
    return list(dict.fromkeys(warnings))


def _why_ignored(option: str, item: str) -> str:
    if option in PORT_LISTS and item and not item.strip("0"):
        return "port 0 is ignored, because no connection has it; remove it"
    if option == "istio-exclude-interfaces" and item == "lo":
        return "lo is ignored, because the sidecar needs its rules on that interface; remove it"
    return ""


def is_dual_stack(values: Mapping[str, OptionValue]) -> bool:
    return _OptionReader(values, EMPTY_LOOKUP).get_bool("dual-stack")


def istio_families(facts: Facts, *, dual_stack: bool) -> Families:
    """Return the address families to intercept, chosen the same way as in Istio.

    A pod with both IPv4 and IPv6 addresses gets IPv6 rules only if ``dual_stack`` is set. Without that flag, the proxy
    doesn't listen on IPv6, and redirected connections would be refused.
    """
    if facts.global_ipv6 and (dual_stack or not facts.global_ipv4):
        return (4, 6)
    if dual_stack and not facts.global_ipv4:
        return facts.families  # the pod has no address yet, so cover every family that it supports
    return (4,)


def limit_families(spec: Spec, families: Families) -> Spec:
    """Return the spec for these families. The meshnet profile rejects addresses of others, so they are dropped."""
    spec = replace(spec, families=families)
    if families == "auto" or spec.profile == "istio":
        return spec

    def keep(entries: Any) -> Any:
        if entries == "*":
            return entries
        return tuple(entry for entry in entries if entry == NODE or entry.family in families)

    inbound, outbound = spec.inbound, spec.outbound
    inbound = replace(inbound, exclude_sources=keep(inbound.exclude_sources), trusted_peers=keep(inbound.trusted_peers))
    networks = (replace(network, cidrs=keep(network.cidrs)) for network in spec.interfaces.networks)
    dns = replace(spec.dns, resolvers=keep(spec.dns.resolvers))
    if dns.capture == "resolvers" and spec.dns.resolvers and not dns.resolvers:
        dns = replace(dns, capture="off")  # an empty list would mean the name servers in resolv.conf
    return replace(
        spec,
        inbound=inbound if inbound.trusted_peers else replace(inbound, client_address="connection"),
        outbound=replace(outbound, cidrs=keep(outbound.cidrs), exclude_cidrs=keep(outbound.exclude_cidrs)),
        dns=dns,
        routing=replace(spec.routing, reply_via=keep(spec.routing.reply_via)),
        interfaces=replace(spec.interfaces, networks=tuple(network for network in networks if network.cidrs)),
    )


def _build_spec(reader: _OptionReader, profile: Profile, families: Families) -> Spec:
    uids, gids = reader.proxy_ids()
    mode: InboundMode = reader.get("istio-inbound-interception-mode", _parse_mode, default="redirect")
    mark = reader.get("istio-inbound-tproxy-mark", _parse_mark, names.INBOUND_MARK)
    is_istio_profile = profile == "istio"
    fits_default_mask = (mark | names.OUTBOUND_MARK) & ~names.MARK_MASK == 0
    # istio-iptables uses all 32 bits of the mark. The meshnet profile uses a narrower mask if the marks fit.
    mask = names.MARK_MASK if fits_default_mask and not is_istio_profile else FULL_MASK
    dns_capture: Literal["off", "all", "resolvers"] = "off"
    if reader.get_bool("redirect-dns"):
        dns_capture = "all" if reader.get_bool("capture-all-dns") else "resolvers"
    if is_istio_profile and families == "auto" and reader.get_bool("dual-stack"):
        families = (4, 6)
    spec = Spec(
        name="istio",
        profile=profile,
        families=families,
        sidecar=Sidecar(uids, gids),
        inbound=_build_inbound(reader, mode),
        outbound=_build_outbound(reader),
        dns=Dns(capture=dns_capture),
        interfaces=_build_interfaces(reader),
        marks=Marks(inbound=mark, outbound=names.OUTBOUND_MARK, mask=mask),
        routing=Routing(reader.get("istio-inbound-tproxy-route-table", _parse_route_table, names.ROUTE_TABLE)),
        drop_invalid=reader.get_bool("drop-invalid"),
    )
    return spec if is_istio_profile else with_meshnet_profile(spec)


def _build_interfaces(reader: _OptionReader) -> Interfaces:
    return Interfaces(
        exclude=reader.get_list("istio-exclude-interfaces", _parse_interface),
        guest=reader.get_list("kube-virt-interfaces", _parse_interface),
    )


def _build_inbound(reader: _OptionReader, mode: InboundMode) -> Inbound:
    port = reader.get("inbound-capture-port", parse_port, names.INBOUND_PORT)
    return Inbound(
        mode=mode,
        port=parse_port_range(port),
        ports=reader.get_list_or_all("istio-inbound-ports", _parse_ports, default=()),
        exclude_ports=reader.get_list("istio-local-exclude-ports", _parse_ports),
        exclude_sources=reader.get_list("exclude-sources", _parse_source),
        tunnel_port=reader.get("inbound-tunnel-port", parse_port, names.TUNNEL_PORT),
        original_source=mode == "tproxy" or reader.get_bool("original-source"),
        connect_to=reader.get("connect-to", _parse_connect_to, default="original"),
    )


def _build_outbound(reader: _OptionReader) -> Outbound:
    return Outbound(
        port=reader.get("envoy-port", parse_port, names.OUTBOUND_PORT),
        cidrs=reader.get_list_or_all("istio-service-cidr", parse_lenient_cidr, default=()),
        exclude_cidrs=reader.get_list("istio-service-exclude-cidr", parse_lenient_cidr),
        ports=reader.get_list("istio-outbound-ports", _parse_ports),
        exclude_ports=reader.get_list("istio-local-outbound-ports-exclude", _parse_ports),
        groups=reader.get_list_or_all("istio-outbound-owner-groups", reader.resolve_group, default="*"),
        exclude_groups=reader.get_list("istio-outbound-owner-groups-exclude", reader.resolve_group),
        loopback_cidr=reader.get("istio-outbound-ipv4-loopback-cidr", _parse_loopback_cidr, Outbound().loopback_cidr),
    )


def with_meshnet_profile(spec: Spec) -> Spec:
    """Return an Istio pod's spec with the changes that meshnet's own rules need."""
    inbound = replace(spec.inbound, validation_port=names.VALIDATION_PORT, exclude_ports=_excluded_ports(spec.inbound))
    outbound = drop_ineffective_cidrs(spec.outbound, has_guests=bool(spec.interfaces.guest))
    # Istio checks the proxy's groups and the included ones first.
    overruled = {*spec.sidecar.gids, *(() if outbound.groups == "*" else outbound.groups)}
    outbound = replace(outbound, exclude_groups=tuple(gid for gid in outbound.exclude_groups if gid not in overruled))
    return limit_families(replace(spec, profile="meshnet", inbound=inbound, outbound=outbound), spec.families)


def _excluded_ports(inbound: Inbound) -> tuple[PortRange, ...]:
    """Return the exclusions that have an effect in Istio, which intercepts a listed port even if it is excluded."""
    listed = () if inbound.ports == "*" else inbound.ports
    return tuple(
        excluded
        for excluded in inbound.exclude_ports
        if not any(ports.first <= excluded.last and excluded.first <= ports.last for ports in listed)
    )


def drop_ineffective_cidrs(outbound: Outbound, *, has_guests: bool = False) -> Outbound:
    """Return ``outbound`` without the ``cidrs`` that are never intercepted: excluded CIDRs and loopback addresses.

    Istio tolerates such entries, but a spec with ``profile: meshnet`` is invalid if it contains them.
    Excluded CIDRs stay if the pod ``has_guests``, for whom Istio intercepts them.
    """
    if outbound.cidrs == "*":
        return outbound
    excluded = frozenset(() if has_guests else outbound.exclude_cidrs)
    remaining = (cidr for cidr in outbound.cidrs if cidr not in excluded and not outbound.loopback_cidr.covers(cidr))
    return replace(outbound, cidrs=tuple(cidr for cidr in remaining if not LOOPBACK[6].covers(cidr)))


class _OptionReader:
    """Parses option values by long flag name. Errors are collected in ``problems`` instead of being raised."""

    def __init__(self, values: Mapping[str, OptionValue], id_lookup: IdLookup) -> None:
        self.values = values
        self.id_lookup = id_lookup
        self.problems: list[str] = []
        self.longest_list = 0
        self._options = {option.name: option for option in RULE_OPTIONS}

    def label(self, name: str) -> str:
        """Return the name to use for an option in error messages."""
        option_value = self.values.get(name)
        return option_value.label if option_value else self._options[name].label

    def get(self, name: str, parse: Callable[[str], Any], default: Any) -> Any:
        """Return an option's parsed value, or ``default`` if it is unset, empty or invalid."""
        text = self._raw_text(name)
        if not text:
            return default
        return self._parse_or_default(name, parse, text, default)

    def get_list(self, name: str, parse: Callable[[str], Any]) -> tuple[Any, ...]:
        """Parse a comma-separated option, dropping empty, invalid and duplicate items."""
        # Istio's templates can produce empty items, such as 15090,,15021 when there is no status port.
        items = [item.strip() for item in self._raw_text(name).split(",")]
        self.longest_list = max(self.longest_list, len(items))
        items = [item for item in items if item and not _why_ignored(name, item)]
        parsed = [self._parse_or_default(name, parse, item, default=None) for item in items]
        return tuple(dict.fromkeys(item for item in parsed if item is not None))

    def get_list_or_all(self, name: str, parse: Callable[[str], Any], default: Any) -> Any:
        """Parse an option that is either ``*`` or a comma-separated list. Return ``default`` if it is unset."""
        if name not in self.values:
            return default
        return "*" if self._raw_text(name) == "*" else self.get_list(name, parse)

    def get_bool(self, name: str) -> bool:
        return bool(self.get(name, parse_go_bool, default=False))

    def proxy_ids(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the proxy's (uids, gids). As in istio-iptables, the gids default to the uids."""
        uids = self.get_list("proxy-uid", self._resolve_user)
        if not uids:
            envoy_uid = self.id_lookup.user(self._raw_text("envoy-user") or "istio-proxy")
            uids = (names.SIDECAR_ID if envoy_uid is None else envoy_uid,)
        return uids, self.get_list("proxy-gid", self.resolve_group) or uids

    def resolve_group(self, text: str) -> int:
        return _resolve_id(text, self.id_lookup.group, "group")

    def _resolve_user(self, text: str) -> int:
        return _resolve_id(text, self.id_lookup.user, "user")

    def _raw_text(self, name: str) -> str:
        return self.values[name].text.strip() if name in self.values else ""

    def _parse_or_default(self, name: str, parse: Callable[[str], Any], text: str, default: Any) -> Any:
        """Return ``parse(text)``. If that fails, record a problem for the option and return ``default``."""
        try:
            return parse(text)
        except InvalidValue as error:
            self.problems.append(f"{self.label(name)}: {printable(error.message, max_length=160)}: {error.hint}")
            return default


def _resolve_id(text: str, lookup: Lookup, kind: str) -> int:
    """Parse a numeric id, or resolve a name with ``lookup``. ``kind`` is "user" or "group", for the error."""
    if text and not text[0].isdigit():
        resolved_id = lookup(text)
        if resolved_id is None:
            raise InvalidValue(f"unknown {kind} ({text})", f"use a numeric id or the name of an existing {kind}")
        return resolved_id
    return parse_id(text)


def _parse_mode(text: str) -> InboundMode:
    if text.upper() not in MODES:
        raise InvalidValue(f"invalid mode ({text})", "use REDIRECT, TPROXY or NONE")
    return MODES[text.upper()]


def _parse_profile(text: str) -> Profile:
    if text not in ("istio", "meshnet"):
        raise InvalidValue(f"unknown profile ({text})", "use istio or meshnet")
    return cast("Profile", text)


def _parse_connect_to(text: str) -> ConnectTo:
    if text not in ("original", "loopback"):
        raise InvalidValue(f"invalid value ({text})", "use original or loopback")
    return cast("ConnectTo", text)


def _parse_ports(text: str) -> PortRange:
    """Parse a port or a range, written as ``80-90`` or ``80:90``."""
    return parse_port_range(text.replace(":", "-"))


def _parse_source(text: str) -> Cidr | Literal["node"]:
    """Parse a client CIDR, or the keyword "node" for the addresses of the pod's node."""
    return NODE if text == NODE else parse_lenient_cidr(text)


def parse_lenient_cidr(text: str) -> Cidr:
    """Parse a CIDR or a single address, clearing any host bits as iptables does."""
    address_text, slash, prefix_text = text.partition("/")
    if text == "*":
        raise InvalidValue("'*' is not allowed in this list", "list only CIDRs, such as 10.0.0.0/8")
    family, address = parse_address(address_text)
    prefix = parse_decimal(prefix_text) if slash else ADDRESS_BITS[family]
    if prefix is None or prefix > ADDRESS_BITS[family]:
        raise InvalidValue(f"invalid prefix length ({text})", f"use /0 to /{ADDRESS_BITS[family]}, as in 10.0.0.0/8")
    return enclosing_cidr(family, address, prefix)


# Few pods set these options, so their parsers are loaded on demand.
def _parse_mark(text: str) -> int:
    from meshnet.core.spec.scalars import parse_mark

    return parse_mark(text)


def _parse_interface(text: str) -> str:
    from meshnet.core.spec.scalars import parse_interface

    return parse_interface(text)


def _parse_route_table(text: str) -> int:
    from meshnet.core.spec.scalars import parse_route_table

    return parse_route_table(text)


def _parse_loopback_cidr(text: str) -> Cidr:
    from meshnet.core.spec.scalars import parse_loopback_cidr

    return parse_loopback_cidr(str(parse_lenient_cidr(text)))
