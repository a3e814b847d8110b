"""Translate Kuma's transparent-proxy configuration to a Spec (kumahq/kuma, pkg/transparentproxy/config).

As in Kuma, ``includePorts`` overrides ``excludePorts`` for the same direction. Settings with no equivalent in a spec
are rejected, and settings that do not affect interception are ignored.

``redirect.outbound.includePorts`` also empties ``outbound.cidrs``, so that only those ports are intercepted. As in
Kuma, ``excludePortsForIPs`` excludes all ports of its addresses. Inbound packets have no uid, so only the outbound
``excludePortsForUIDs`` has a meaning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.names import DNS_PROXY_PORT, INBOUND_PORT, OUTBOUND_PORT
from meshnet.core.model.ports import PortRange, parse_port, parse_port_range
from meshnet.core.model.spec import (
    ALL,
    Dns,
    DnsCapture,
    Families,
    Inbound,
    InterfaceNetwork,
    Interfaces,
    Outbound,
    Sidecar,
    Spec,
    Transports,
    UserExclusion,
)
from meshnet.core.spec import scalars
from meshnet.core.spec.decode import MAX_KEYS
from meshnet.core.spec.dialects.istio import parse_lenient_cidr
from meshnet.core.spec.dialects.settings import SettingsReader, Translation, describe_value
from meshnet.core.spec.nearest import closest_match
from meshnet.core.spec.nodes import printable

DEFAULT_UID = 5678
"""Kuma's default uid for the proxy."""

RESOLV_CONF = "/etc/resolv.conf"
DIRECTION_KEYS = ("enabled", "port", "includePorts", "excludePorts", "excludePortsForUIDs", "excludePortsForIPs")
TRANSLATED_SETTINGS = (
    "kumaDPUser",
    "ipFamilyMode",
    "dropInvalidPackets",
    *(f"redirect.{direction}.{key}" for direction in ("inbound", "outbound") for key in DIRECTION_KEYS),
    *(f"redirect.dns.{key}" for key in ("enabled", "port", "captureAll", "resolvConfigPath")),
    "redirect.vnet.networks",
)
UNSUPPORTED_SETTINGS = {
    "ebpf.enabled": "meshnet uses netfilter, not eBPF",
    "log.enabled": "a spec cannot enable packet logging",
    "storeFirewalld": "meshnet does not store rules in firewalld",
    "redirect.dns.skipConntrackZoneSplit": "DNS capture requires a separate conntrack zone",
}
"""Boolean settings that must be false, with the reason."""

IGNORED_SETTINGS = (
    "verbose",
    "dryRun",
    "cniMode",
    "wait",
    "waitInterval",
    "comments.disabled",
    "log.level",
    "retry.maxRetries",
    "retry.sleepBetweenRetries",
    *(f"redirect.{direction}.insertRedirectInsteadOfAppend" for direction in ("inbound", "outbound")),
    *(f"ebpf.{key}" for key in ("instanceIP", "instanceIPEnvVarName", "bpffsPath", "cgroupPath", "programsSourcePath")),
    "ebpf.tcAttachIface",
    *(f"iptablesExecutables.{family}tables{tool}" for family in ("ip", "ip6") for tool in ("", "-save", "-restore")),
)
"""Settings that only affect how Kuma runs. Insert or append is irrelevant, as meshnet's rules always come first."""

ALL_SETTINGS = (*TRANSLATED_SETTINGS, *UNSUPPORTED_SETTINGS, *IGNORED_SETTINGS)
SETTING_BY_FIELD = {
    "sidecar": "kumaDPUser",
    "inbound.port": "redirect.inbound.port",
    "inbound.excludeSources": "redirect.inbound.excludePortsForIPs",
    "outbound.port": "redirect.outbound.port",
    "outbound.excludeCidrs": "redirect.outbound.excludePortsForIPs",
    "dns.port": "redirect.dns.port",
    "interfaces.networks": "redirect.vnet.networks",
}


def translate(document: object) -> Translation:
    """Translate a parsed Kuma configuration to a spec. Raises SpecError listing every problem."""
    config = _Config(document)
    dns = _build_dns(config)
    outbound = _build_outbound(config)
    networks = _build_networks(config)
    if networks and outbound.mode == "none":
        message = "virtual networks require outbound interception"
        config.report(
            "redirect.vnet.networks", message, "set redirect.outbound.enabled to true, or remove the networks"
        )
    if networks and dns.capture == "resolvers":
        message = "virtual networks cannot be combined with DNS capture for specific resolvers"
        config.report("redirect.vnet.networks", message, "set redirect.dns.captureAll to true, or remove the networks")
    if dns.capture != "off" and any(ports.covers(53) for ports in outbound.exclude_ports):
        hint = "exclude it for specific users with excludePortsForUIDs, such as tcp:53:1000"
        config.report("redirect.outbound.excludePorts", "cannot exclude TCP port 53 while DNS capture is on", hint)
    spec = Spec(
        name="kuma",
        families=config.try_parse("ipFamilyMode", config.get_text("ipFamilyMode"), _parse_family_mode) or "auto",
        sidecar=Sidecar(uids=(_proxy_uid(config),), gids=()),
        inbound=_build_inbound(config),
        outbound=outbound,
        dns=dns,
        interfaces=Interfaces(networks=networks),
        drop_invalid=config.get_bool("dropInvalidPackets", default=False),
    )
    for path, reason in UNSUPPORTED_SETTINGS.items():
        if path.startswith("redirect.dns") and dns.capture == "off":
            continue
        if config.get_bool(path, default=False):
            config.report(path, f"unsupported setting ({reason})", "set it to false")
    ignored = tuple(path for path in IGNORED_SETTINGS if config.get_text(path) not in ("", "false"))
    return Translation(config.validate(spec, SETTING_BY_FIELD), ignored)


def _proxy_uid(config: _Config) -> int:
    text = config.get_text("kumaDPUser")
    if not text:
        return DEFAULT_UID
    if not text[0].isdigit():
        config.report("kumaDPUser", f"user names are not supported ({printable(text)})", "use the numeric uid")
        return DEFAULT_UID
    uid = config.try_parse("kumaDPUser", text, scalars.parse_id)
    return DEFAULT_UID if uid is None else int(uid)


def _parse_family_mode(text: str) -> Families:
    """Parse ``ipFamilyMode``. ``dualstack`` maps to ``auto``, since Kuma only uses IPv6 if it is available."""
    modes: dict[str, Families] = {"": "auto", "dualstack": "auto", "ipv4": (4,)}
    if text.lower() not in modes:
        raise InvalidValue(f"unknown mode ({printable(text)})", "use dualstack or ipv4")
    return modes[text.lower()]


def _build_inbound(config: _Config) -> Inbound:
    section = "redirect.inbound"
    included = config.get_ports(f"{section}.includePorts")
    excluded = config.get_ports(f"{section}.excludePorts")
    if config.get_entries(f"{section}.excludePortsForUIDs"):
        message = "inbound traffic cannot be excluded by uid"
        config.report(f"{section}.excludePortsForUIDs", message, "remove the setting, or move it to redirect.outbound")
    is_enabled = config.get_bool(f"{section}.enabled", default=True)
    return Inbound(
        mode="redirect" if is_enabled else "none",
        port=parse_port_range(_listener_port(config, section, INBOUND_PORT, is_enabled=is_enabled)),
        ports=included or ALL,
        exclude_ports=() if included else excluded,
        exclude_sources=config.get_cidrs(f"{section}.excludePortsForIPs"),
        tunnel_port=None,
        original_source=False,
    )


def _build_outbound(config: _Config) -> Outbound:
    section = "redirect.outbound"
    included = config.get_ports(f"{section}.includePorts")
    excluded = config.get_ports(f"{section}.excludePorts")
    users = config.parse_entries(f"{section}.excludePortsForUIDs", _parse_user_exclusion)
    is_enabled = config.get_bool(f"{section}.enabled", default=True)
    return Outbound(
        mode="redirect" if is_enabled else "none",
        port=_listener_port(config, section, OUTBOUND_PORT, is_enabled=is_enabled),
        cidrs=() if included else ALL,
        ports=included,
        exclude_ports=() if included else excluded,
        exclude_cidrs=config.get_cidrs(f"{section}.excludePortsForIPs"),
        exclude_users=tuple(dict.fromkeys(users)),
    )


def _build_dns(config: _Config) -> Dns:
    section = "redirect.dns"
    capture_all = config.get_bool(f"{section}.captureAll", default=False)
    capture: DnsCapture = "all" if capture_all else "resolvers"
    if not config.get_bool(f"{section}.enabled", default=False):
        capture = "off"
    path = config.get_text(f"{section}.resolvConfigPath") or RESOLV_CONF
    if capture == "resolvers" and path != RESOLV_CONF:
        hint = f"use {RESOLV_CONF}, set captureAll to true, or write a spec with dns.resolvers"
        config.report(
            f"{section}.resolvConfigPath", f"custom resolv.conf path is not supported ({printable(path)})", hint
        )
    return Dns(capture, _listener_port(config, section, DNS_PROXY_PORT, is_enabled=capture != "off"))


def _listener_port(config: _Config, section: str, default: int, *, is_enabled: bool) -> int:
    """Return a section's port. Kuma's injector writes 0 for a listener that isn't in use."""
    path = f"{section}.port"
    return default if not is_enabled and config.get_text(path) == "0" else config.get_port(path, default)


def _build_networks(config: _Config) -> tuple[InterfaceNetwork, ...]:
    cidrs_by_interface: dict[str, list[Cidr]] = {}
    for name, cidr in config.parse_entries("redirect.vnet.networks", _parse_network):
        cidrs_by_interface.setdefault(name, []).append(cidr)
    return tuple(InterfaceNetwork(name, tuple(dict.fromkeys(cidrs))) for name, cidrs in cidrs_by_interface.items())


def _parse_network(text: str) -> tuple[str, Cidr]:
    name, colon, cidr = text.partition(":")
    if not colon:
        raise InvalidValue(f"invalid network ({printable(text)})", "use INTERFACE:CIDR, such as docker0:172.17.0.0/16")
    return scalars.parse_interface(name), parse_lenient_cidr(cidr)


def _parse_user_exclusion(text: str) -> UserExclusion:
    """Parse ``[[protocols:]ports:]uids``. For protocols and ports, ``*`` or an empty value means all."""
    parts = text.split(":")
    if len(parts) > 3:
        raise InvalidValue(
            f"too many colons ({printable(text)})", "use PROTOCOLS:PORTS:UIDS, such as tcp:53,3000-5000:106-108"
        )
    protocols, ports, users = [""] * (3 - len(parts)) + parts  # omitted leading parts are empty
    if not users or users == "*" or "," in users:
        raise InvalidValue(
            f"entry must end with one uid or uid range, but got '{printable(text)}'",
            "use PROTOCOLS:PORTS:UIDS, such as tcp:53,3000-5000:106-108",
        )
    port_ranges = (
        ALL if ports in ("", "*") else tuple(dict.fromkeys(parse_port_range(item.strip()) for item in ports.split(",")))
    )
    return UserExclusion((scalars.parse_id_range(users),), port_ranges, _parse_transports(protocols))


def _parse_transports(text: str) -> Transports:
    """Parse a protocol list such as ``tcp,udp`` into "tcp", "udp" or "all". An empty list or ``*`` means all."""
    protocols = {item.strip().lower() for item in text.split(",")} if text not in ("", "*") else {"tcp", "udp"}
    if not protocols <= {"tcp", "udp"}:
        raise InvalidValue(f"unknown protocol ({printable(text)})", "use tcp, udp, or * for both")
    if protocols == {"tcp", "udp"}:
        return "all"
    return "tcp" if "tcp" in protocols else "udp"


class _Config(SettingsReader):
    """Gives access to Kuma settings by dotted path. Unknown and invalid settings are recorded in ``problems``."""

    def __init__(self, document: object) -> None:
        super().__init__()
        self._settings: dict[str, object] = {}
        if not isinstance(document, dict):
            self.report(
                location="",
                message=f"expected a Kuma configuration, got {describe_value(document)}",
                hint="use a mapping with keys such as kumaDPUser and redirect",
            )
        elif "kind" in document:
            self.report(
                "kind",
                f"expected a Kuma configuration, got a Kubernetes object ({describe_value(document['kind'])})",
                "pass only the config.yaml entry of the ConfigMap",
            )
        else:
            self._flatten(document, prefix="")

    def get_text(self, path: str) -> str:
        """Return a scalar setting as text, or "" if it is unset or not a scalar."""
        raw_value = self._settings.get(path)
        if isinstance(raw_value, dict | list):
            self.report(path, f"expected a single value, got {describe_value(raw_value)}")
            return ""
        if raw_value is None:
            return ""
        return str(raw_value).lower() if isinstance(raw_value, bool) else str(raw_value).strip()

    def get_bool(self, path: str, default: bool) -> bool:
        text = self.get_text(path)
        parsed = self.try_parse(path, text, scalars.parse_bool) if text else default
        return default if parsed is None else bool(parsed)

    def get_port(self, path: str, default: int) -> int:
        text = self.get_text(path)
        port = self.try_parse(path, text, parse_port) if text else None
        return port or default

    def get_ports(self, path: str) -> tuple[PortRange, ...]:
        """Parse a list or a comma-separated string of ports. Kuma does not allow ranges here."""
        if isinstance(self._settings.get(path), list):
            ports = self.parse_entries(path, parse_port)
        elif text := self.get_text(path):
            ports = [self.try_parse(path, part.strip(), parse_port) for part in text.split(",")]
        else:
            return ()
        return tuple(dict.fromkeys(PortRange(port, port) for port in ports if port is not None))

    def get_cidrs(self, path: str) -> tuple[Cidr, ...]:
        """Parse a list whose entries each contain one or more comma-separated CIDRs, dropping duplicates."""

        def parse_entry(text: str) -> tuple[Cidr, ...]:
            return tuple(parse_lenient_cidr(item.strip()) for item in text.split(","))

        return tuple(dict.fromkeys(cidr for cidrs in self.parse_entries(path, parse_entry) for cidr in cidrs))

    def parse_entries(self, path: str, parse: Callable[[str], Any]) -> list[Any]:
        """Parse each entry of a list setting. Invalid entries are reported and skipped."""
        parsed = [self.try_parse(entry_path, text, parse) for entry_path, text in self.get_entries(path)]
        return [item for item in parsed if item is not None]

    def get_entries(self, path: str) -> list[tuple[str, str]]:
        """Return (entry path, text) for each entry of a list setting. An entry path looks like ``PATH[0]``."""
        raw_value = self._settings.get(path)
        if raw_value is None or raw_value == "":
            return []
        if not isinstance(raw_value, list):
            self.report(path, f"expected a list, got {describe_value(raw_value)}")
            return []
        return list(self._scalar_entries(path, raw_value))

    def _scalar_entries(self, path: str, entries: list[Any]) -> Iterator[tuple[str, str]]:
        """Yield (entry path, text) for each scalar in a list. Any other entry is recorded as a problem."""
        for index, entry in enumerate(entries):
            if isinstance(entry, dict | list) or entry is None:
                self.report(f"{path}[{index}]", f"expected a single value, got {describe_value(entry)}")
            else:
                yield f"{path}[{index}]", str(entry).strip()

    def _flatten(self, mapping: dict[Any, Any], prefix: str) -> None:
        """Store the settings of a nested mapping by dotted path, and report unknown keys."""
        if len(mapping) > MAX_KEYS:  # suggesting a correction for each key would be slow
            self.report(prefix.rstrip(".") or "configuration", "too many keys", f"the limit is {MAX_KEYS}")
            return
        for key, raw_value in mapping.items():
            path = f"{prefix}{key}"
            if path in ALL_SETTINGS:
                self._settings[path] = raw_value
            elif any(setting.startswith(f"{path}.") for setting in ALL_SETTINGS):
                self._flatten(self.get_mapping(mapping, key, prefix), f"{path}.")
            else:
                valid_keys = {
                    setting.removeprefix(prefix).partition(".")[0]
                    for setting in ALL_SETTINGS
                    if setting.startswith(prefix)
                }
                suggestion = closest_match(str(key), sorted(valid_keys))
                hint = f"did you mean {suggestion}?" if suggestion else f"use one of {', '.join(sorted(valid_keys))}"
                self.report(printable(path, 80), "unknown Kuma setting", hint)
