"""Request parameters and error codes of the CNI protocol (specification 1.1.0, sections 2 and 5).

The runtime passes parameters in environment variables and the network configuration on stdin. The plugin writes a JSON
result or error to stdout.
"""

from __future__ import annotations

from collections.abc import Mapping

from meshnet.core.model.errors import CniError
from meshnet.core.model.value import rare_value

SUPPORTED_VERSIONS = ("0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
LATEST_VERSION = SUPPORTED_VERSIONS[-1]

MIN_VERSION_BY_VERB = {
    "ADD": "0.1.0",
    "DEL": "0.1.0",
    "VERSION": "0.1.0",
    "CHECK": "0.4.0",
    "GC": "1.1.0",
    "STATUS": "1.1.0",
}
"""The oldest supported CNI version that has each verb."""

INCOMPATIBLE = 1
UNSUPPORTED_FIELD = 2
UNKNOWN_CONTAINER = 3
BAD_ENVIRONMENT = 4
IO_FAILURE = 5
UNDECODABLE = 6
BAD_CONFIG = 7
BAD_NAMESPACE = 8
TRY_LATER = 11
NOT_AVAILABLE = 50
"""Error codes from the specification. BAD_NAMESPACE is libcni's ErrInvalidNetNS."""

# Codes from 100 up are specific to this plugin.
OPERATION_FAILED = 100  # the kernel or a tool reported an error
DRIFTED = 101  # CHECK found differences
BAD_POD_SETTINGS = 102  # the pod's settings do not form a valid spec
INTERNAL = 110  # a bug in the plugin

MAX_CONTAINER_ID_LENGTH = 200
"""The container id becomes part of a file name, which is limited to 255 bytes."""

MAX_INTERFACE_BYTES = 15
"""IFNAMSIZ from linux/if.h, minus the terminating NUL."""


@rare_value
class Request:
    """The parameters of one plugin invocation. ``verb`` is CNI_COMMAND, and ``arguments`` is the parsed CNI_ARGS."""

    verb: str
    container: str = ""
    netns: str = ""
    interface: str = ""
    arguments: Mapping[str, str] = {}


def parse_request(environment: Mapping[str, str]) -> Request:
    """Parse the CNI_* environment variables. Raises CniError listing every missing or invalid variable.

    CNI_PATH is ignored, because this plugin does not run other plugins.
    """
    verb = environment.get("CNI_COMMAND", "")
    if verb not in MIN_VERSION_BY_VERB:
        message = (
            f"unknown CNI_COMMAND {_sanitise(verb)}: use one of {', '.join(MIN_VERSION_BY_VERB)}"
            if verb
            else "CNI_COMMAND is missing"
        )
        raise CniError(BAD_ENVIRONMENT, message)
    container = environment.get("CNI_CONTAINERID", "")
    interface = environment.get("CNI_IFNAME", "")
    netns = environment.get("CNI_NETNS", "")
    if verb not in ("ADD", "DEL", "CHECK"):
        return Request(verb)
    required = {"CNI_CONTAINERID": container, "CNI_IFNAME": interface}
    if verb != "DEL":
        required["CNI_NETNS"] = netns
    problems = [f"{name} is missing" for name, text in required.items() if not text]
    if container and (not is_valid_name(container) or len(container) > MAX_CONTAINER_ID_LENGTH):
        problems.append(f"CNI_CONTAINERID is not a valid container id ({_sanitise(container)})")
    if interface and not is_valid_interface(interface):
        problems.append(f"CNI_IFNAME is not a valid interface name ({_sanitise(interface)})")
    if netns and (not netns.startswith("/") or not netns.isprintable()):
        problems.append(f"CNI_NETNS is not an absolute path ({_sanitise(netns)})")
    if problems:
        raise CniError(BAD_ENVIRONMENT, "; ".join(problems))
    return Request(verb, container, netns, interface, _parse_cni_args(environment.get("CNI_ARGS", "")))


def require_version(verb: str, version: str) -> None:
    """Raise CniError (INCOMPATIBLE) if the CNI version is unsupported or too old for the verb."""
    if version not in SUPPORTED_VERSIONS:
        raise CniError(
            INCOMPATIBLE,
            f"cniVersion {_sanitise(version)} is not supported" if version else "cniVersion is missing",
            f"supported: {', '.join(SUPPORTED_VERSIONS)}",
        )
    if SUPPORTED_VERSIONS.index(version) < SUPPORTED_VERSIONS.index(MIN_VERSION_BY_VERB[verb]):
        raise CniError(
            INCOMPATIBLE,
            f"cniVersion {version} does not support {verb}",
            f"{verb} requires {MIN_VERSION_BY_VERB[verb]} or later",
        )


def is_valid_name(name: str) -> bool:
    """Return whether ``name`` is a valid CNI container id or network name."""
    return name.isascii() and name[:1].isalnum() and all(char.isalnum() or char in "_.-" for char in name)


def is_valid_interface(name: str) -> bool:
    """Return whether the kernel accepts ``name`` for an interface (dev_valid_name in net/core/dev.c)."""
    if not name.isprintable() or name in ("", ".", "..") or any(char in "/: " for char in name):
        return False
    return len(name.encode()) <= MAX_INTERFACE_BYTES


def _parse_cni_args(text: str) -> dict[str, str]:
    """Parse ``KEY=value;KEY=value``. Malformed items are ignored, since runtimes may pass anything here."""
    pairs = (pair.partition("=") for pair in text.split(";"))
    return {key: argument for key, equals, argument in pairs if key and equals}


def _sanitise(text: str, max_length: int = 60) -> str:
    """Truncate and escape untrusted text for use in an error message."""
    truncated = text if len(text) <= max_length else text[: max_length - 1] + "…"
    return truncated if truncated.isprintable() else ascii(truncated)[1:-1]
