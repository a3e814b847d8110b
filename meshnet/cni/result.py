"""Validates the previous plugin's result and converts it to the requested version (CNI section 5, "ADD Success")."""

from __future__ import annotations

from meshnet.cni.protocol import BAD_CONFIG, SUPPORTED_VERSIONS, require_version
from meshnet.model.errors import CniError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any


def require_prev_result(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``prevResult`` from the network configuration. Raises CniError if it is missing or malformed.

    It is required because this plugin creates no interface, and so cannot be first in a chain.
    """
    result = raw.get("prevResult")
    if not isinstance(result, dict):
        problem = "is missing" if result is None else "is not an object"
        raise CniError(
            BAD_CONFIG, f"prevResult {problem}: meshnet-cni must come after the plugin that creates the interface"
        )
    version = result.get("cniVersion")
    if version is not None:
        if not isinstance(version, str):
            raise CniError(BAD_CONFIG, "prevResult.cniVersion must be a string")
        require_version("ADD", version)
    for key in ("ips", "interfaces", "routes"):
        entries = result.get(key)
        if entries is not None and not (isinstance(entries, list) and all(isinstance(item, dict) for item in entries)):
            raise CniError(BAD_CONFIG, f"prevResult.{key} must be a list of objects")
    return result


def convert_result(result: dict[str, Any], version: str) -> dict[str, Any]:
    """Return a CNI result in the format of ``version``.

    Before 1.0.0 each address has a "version" key with its IP family; later versions omit it. Newer fields are kept,
    because older readers ignore them.
    """
    converted = {**result, "cniVersion": version}
    if isinstance(result.get("ips"), list):
        include_family = SUPPORTED_VERSIONS.index(version) < SUPPORTED_VERSIONS.index("1.0.0")
        converted["ips"] = [_convert_address(item, include_family) for item in result["ips"]]
    return converted


def _convert_address(item: dict[str, Any], include_family: bool) -> dict[str, Any]:
    """Return an entry of "ips" with its "version" key (the IP family) added or removed."""
    if not include_family:
        return {key: field for key, field in item.items() if key != "version"}
    return {"version": "6" if ":" in str(item.get("address", "")) else "4", **item}
