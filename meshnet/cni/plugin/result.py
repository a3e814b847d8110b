"""Validates the previous CNI plugin's result and converts it to the requested CNI version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnet.cni.protocol import BAD_CONFIG, SUPPORTED_VERSIONS, require_version
from meshnet.core.model.errors import CniError

VERSIONS_WITHOUT_IPS = ("0.1.0", "0.2.0")
"""Their results have one address for each family, with its routes, in "ip4" and "ip6"."""


def require_prev_result(raw_config: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``prevResult`` from the network configuration. Raises CniError if it is missing or malformed.

    meshnet-cni creates no interface, so another plugin must always run before it.
    """
    result = raw_config.get("prevResult")
    if not isinstance(result, dict):
        problem = "is missing" if result is None else "is not an object"
        raise CniError(
            BAD_CONFIG, f"prevResult {problem}: meshnet-cni must come after the plugin that creates the interface"
        )
    version = result.get("cniVersion")
    if version is not None:
        if not isinstance(version, str):
            raise CniError(BAD_CONFIG, "prevResult.cniVersion must be a string")
        require_version("ADD", version)  # rejects unsupported CNI versions
    for key in ("ips", "interfaces", "routes"):
        entries = result.get(key)
        if entries is not None and not _is_object_list(entries):
            raise CniError(BAD_CONFIG, f"prevResult.{key} must be a list of objects")
    for key in ("ip4", "ip6"):
        if not isinstance(result.get(key) or {}, dict):
            raise CniError(BAD_CONFIG, f"prevResult.{key} must be an object")
    return result


def convert_result(result: dict[str, Any], cni_version: str) -> dict[str, Any]:
    """Return a result in the format of the given CNI version.

    Only the addresses need converting: from CNI 0.3.0 they are in "ips", and before 1.0.0 each states its IP family.
    """
    if cni_version in VERSIONS_WITHOUT_IPS:
        if result.get("ips"):
            result = _without_ips(result)
        return {**result, "cniVersion": cni_version}
    if result.get("cniVersion") in VERSIONS_WITHOUT_IPS and not result.get("ips"):
        result = _with_ips(result)
    converted = {**result, "cniVersion": cni_version}
    if isinstance(result.get("ips"), list):
        include_family = SUPPORTED_VERSIONS.index(cni_version) < SUPPORTED_VERSIONS.index("1.0.0")
        converted["ips"] = [_convert_address(ip_entry, include_family) for ip_entry in result["ips"]]
    return converted


def _without_ips(result: dict[str, Any]) -> dict[str, Any]:
    """Return a result in the format before CNI 0.3.0, which keeps only the first address of each family."""
    converted = {"dns": result["dns"]} if "dns" in result else {}
    for ip_entry in reversed(result["ips"]):
        family = _family(ip_entry.get("address"))
        routes = [route for route in result.get("routes") or () if _family(route.get("dst")) == family]
        fields = {"ip": ip_entry.get("address"), "gateway": ip_entry.get("gateway"), "routes": routes}
        converted[f"ip{family}"] = {key: field for key, field in fields.items() if field}
    return converted


def _with_ips(result: dict[str, Any]) -> dict[str, Any]:
    """Return a result from before CNI 0.3.0 with "ips" and "routes"."""
    converted: dict[str, Any] = {"ips": [], "routes": []}
    if "dns" in result:
        converted["dns"] = result["dns"]
    for key in ("ip4", "ip6"):
        address = result.get(key)
        if not address:
            continue
        ip_entry = {"address": address.get("ip")}
        if "gateway" in address:
            ip_entry["gateway"] = address["gateway"]
        converted["ips"].append(ip_entry)
        if isinstance(address.get("routes"), list):
            converted["routes"] += address["routes"]
    return converted


def _convert_address(ip_entry: dict[str, Any], include_family: bool) -> dict[str, Any]:
    """Return an entry of "ips" with its "version" key (the IP family) added or removed."""
    if not include_family:
        return {key: field for key, field in ip_entry.items() if key != "version"}
    return {"version": _family(ip_entry.get("address")), **ip_entry}


def _family(cidr: object) -> str:
    return "6" if ":" in str(cidr) else "4"


def _is_object_list(entries: object) -> bool:
    return isinstance(entries, list) and all(isinstance(entry, dict) for entry in entries)
