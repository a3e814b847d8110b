"""Parses and validates the CNI network configuration that the runtime passes on standard input."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from meshnet.cni.protocol import (
    BAD_CONFIG,
    INCOMPATIBLE,
    UNDECODABLE,
    UNSUPPORTED_FIELD,
    is_valid_name,
    require_version,
)
from meshnet.core.model.errors import CniError
from meshnet.core.model.value import rare_value, replace
from meshnet.core.spec.jsontext import decode

if TYPE_CHECKING:
    from meshnet.core.model.plan import BackendOption

ANNOTATIONS_CAPABILITY = "io.kubernetes.cri.pod-annotations"
"""The CNI capability that makes containerd and CRI-O pass a pod's annotations to the plugin."""

STATE_DIR = "/run/meshnet-cni"
"""In /run, so that a reboot clears the records along with the namespaces they describe."""

LOG_FILE = "/var/log/meshnet-cni.log"
LOG_LEVELS = ("debug", "info", "warn", "error")
BACKENDS: tuple[BackendOption, ...] = ("auto", "nftables", "iptables-nft", "iptables-legacy")

DEFAULT_AGENT = "kube-system/meshnet-cni"
"""Namespace and name prefix of the agent pods. The plugin skips them, so that they can start even if it is broken."""

MAX_NETWORK_NAME_LENGTH = 200
"""The network name is used as a directory name."""

MAX_QUOTED_LENGTH = 60
"""Values that are quoted in error messages are truncated to this length."""

MAX_TYPO_CHECKS = 100
"""How many unknown keys are checked for typos. Checking 100,000 would take minutes."""

PLUGIN_KEYS = (
    "interception",
    "kubernetes",
    "excludeNamespaces",
    "logLevel",
    "logFile",
    "stateDir",
    "removeRulesOnDelete",
    "backend",
)
STANDARD_KEYS = (
    "cniVersion",
    "name",
    "type",
    "prevResult",
    "runtimeConfig",
    "capabilities",
    "args",
    "dns",
    "ipMasq",
    "disableCheck",
    "cniVersions",
    "cni.dev/valid-attachments",
    "cni.dev/attachments",
    "plugins",
    "disableGC",
)
"""Keys set by runtimes and configuration lists (CNI specification, section 1)."""


@rare_value
class Config:
    """The plugin's settings. ``raw`` is the complete JSON object they were parsed from.

    ``error`` is set only for DEL, which has to proceed even if the settings are invalid.
    """

    raw: Mapping[str, Any]
    version: str
    network: str
    interception: Mapping[str, Any] | None = None
    kubeconfig: str = ""
    agent: str = DEFAULT_AGENT
    exclude_namespaces: tuple[str, ...] = ()
    log_level: str = "info"
    log_file: str = LOG_FILE
    state_dir: str = STATE_DIR
    remove_rules: bool = False
    backend: BackendOption = "auto"
    error: CniError | None = None

    @property
    def annotations(self) -> Mapping[str, Any] | None:
        """The pod's annotations: None if the runtime is not configured to pass them, {} if the pod has none."""
        args = _get_object(self.raw, "args")
        for section in (_get_object(self.raw, "runtimeConfig"), args, _get_object(args, "cni")):
            if isinstance(pod_annotations := section.get(ANNOTATIONS_CAPABILITY), dict):
                return pod_annotations
        is_capability_enabled = _get_object(self.raw, "capabilities").get(ANNOTATIONS_CAPABILITY) is True
        return {} if is_capability_enabled else None


def decode_config(text: bytes) -> dict[str, Any]:
    """Decode the network configuration. Raises CniError (UNDECODABLE) unless it is a JSON object."""
    try:
        decoded = decode(text.decode("utf-8"))
    except UnicodeDecodeError as error:
        raise CniError(UNDECODABLE, f"the network configuration is not valid UTF-8 (at byte {error.start})") from None
    except ValueError as error:
        problem = "empty" if not text.strip() else f"not valid JSON: {error}"
        raise CniError(UNDECODABLE, f"the network configuration is {problem}") from None
    if not isinstance(decoded, dict):
        json_type = {list: "a list", str: "a string", type(None): "null"}.get(type(decoded), "a number or a boolean")
        raise CniError(UNDECODABLE, f"the network configuration must be a JSON object, not {json_type}")
    return decoded


def get_cni_version(raw: Mapping[str, Any]) -> str:
    """Return ``cniVersion``, or "" if it is missing. Raises CniError if it is not a string."""
    version = raw.get("cniVersion", "")
    if not isinstance(version, str):
        raise CniError(INCOMPATIBLE, "cniVersion must be a string")
    return version


def parse_config(verb: str, raw: Mapping[str, Any]) -> Config:
    """Validate the network configuration for a CNI verb and return the plugin's settings.

    Raises CniError if it is invalid. DEL must never fail, so for DEL the error is stored in ``Config.error`` instead.
    """
    version = raw.get("cniVersion", "")
    network = raw.get("name", "")
    has_valid_name = isinstance(network, str) and is_valid_name(network) and len(network) <= MAX_NETWORK_NAME_LENGTH
    basic_config = _parse_basic_settings(raw, str(version), network if has_valid_name else "")
    try:
        require_version(verb, get_cni_version(raw))
        if not network:
            raise CniError(BAD_CONFIG, 'the network configuration has no "name"')
        if not has_valid_name:
            allowed_characters = "letters, digits, '_', '.' and '-', starting with a letter or digit"
            message = f"invalid network name: use up to {MAX_NETWORK_NAME_LENGTH} characters ({allowed_characters})"
            raise CniError(BAD_CONFIG, message)
        return _parse_all_settings(basic_config, raw)
    except CniError as error:
        if verb != "DEL":
            raise
        return replace(basic_config, error=error)


def _parse_basic_settings(raw: Mapping[str, Any], version: str, network: str) -> Config:
    """Return the logging and state settings that DEL needs. Invalid values fall back to their defaults."""
    level = raw.get("logLevel")
    log_file = raw.get("logFile")
    state_dir = raw.get("stateDir")
    return Config(
        raw,
        version,
        network,
        log_level=level if level in LOG_LEVELS else "info",
        log_file=str(log_file) if _is_absolute_path(log_file) else LOG_FILE,
        state_dir=str(state_dir) if _is_absolute_path(state_dir) else STATE_DIR,
        remove_rules=raw.get("removeRulesOnDelete") is True,
    )


def _parse_all_settings(basic_config: Config, raw: Mapping[str, Any]) -> Config:
    """Return the complete Config. Raises CniError if any setting in ``raw`` is invalid.

    ``basic_config`` holds the settings that are already parsed, such as the log level and the state directory.
    """
    _reject_misspelled_keys(raw)
    _validate_scalars(raw)
    namespaces = raw.get("excludeNamespaces") or []
    if not isinstance(namespaces, list) or not all(isinstance(name, str) for name in namespaces):
        raise CniError(BAD_CONFIG, "excludeNamespaces must be a list of Kubernetes namespace names")
    interception = raw.get("interception")
    kubernetes = raw.get("kubernetes")
    if interception is not None and not isinstance(interception, dict):
        raise CniError(BAD_CONFIG, '"interception" must be a JSON object, such as {"inbound": {"mode": "redirect"}}')
    config = replace(
        basic_config,
        interception=interception,
        exclude_namespaces=tuple(namespaces),
        backend=raw.get("backend", "auto"),
    )
    if kubernetes is not None:
        return _with_kubernetes_settings(config, kubernetes)
    if interception is None and config.annotations is None:
        raise CniError(
            BAD_CONFIG,
            "the plugin's configuration doesn't say which pods to intercept",
            'add an "interception" object to intercept all pods. To select pods by annotation instead, '
            f'set "kubernetes.kubeconfig" or enable {ANNOTATIONS_CAPABILITY} in "capabilities"',
        )
    return config


def _with_kubernetes_settings(config: Config, kubernetes: object) -> Config:
    """Return ``config`` with the settings of the "kubernetes" object. Raises CniError if they are invalid."""
    if not isinstance(kubernetes, dict):
        raise CniError(BAD_CONFIG, '"kubernetes" must be a JSON object, such as {"kubeconfig": "/path/to/file"}')
    kubeconfig = kubernetes.get("kubeconfig")
    if not _is_absolute_path(kubeconfig):
        raise CniError(BAD_CONFIG, "kubernetes.kubeconfig must be an absolute path")
    agent = kubernetes.get("agent", DEFAULT_AGENT)
    agent_namespace, _, agent_name = str(agent).partition("/")
    if not isinstance(agent, str) or not agent_namespace or not agent_name:
        raise CniError(BAD_CONFIG, "kubernetes.agent must be NAMESPACE/NAME, such as kube-system/meshnet-cni")
    return replace(config, kubeconfig=kubeconfig, agent=agent)


def _validate_scalars(raw: Mapping[str, Any]) -> None:
    """Raise CniError if logLevel, backend, logFile, stateDir or removeRulesOnDelete is invalid."""
    for key, default, allowed in (("logLevel", "info", LOG_LEVELS), ("backend", "auto", BACKENDS)):
        if (setting := raw.get(key, default)) not in allowed:
            raise CniError(
                BAD_CONFIG, f"invalid {key} ({str(setting)[:MAX_QUOTED_LENGTH]}): use one of {', '.join(allowed)}"
            )
    for key in ("logFile", "stateDir"):
        if key in raw and not _is_absolute_path(raw[key]):
            raise CniError(BAD_CONFIG, f"{key} must be an absolute path")
    if not isinstance(raw.get("removeRulesOnDelete", False), bool):
        raise CniError(BAD_CONFIG, "removeRulesOnDelete must be true or false")


def _reject_misspelled_keys(raw: Mapping[str, Any]) -> None:
    """Raise CniError if an unknown key looks like a typo of one of the plugin's keys.

    Other unknown keys are allowed, because they may belong to other programs.
    """
    unknown_keys = [key for key in raw if key not in PLUGIN_KEYS and key not in STANDARD_KEYS]
    if not unknown_keys:
        return
    from meshnet.core.spec.nearest import closest_match

    for key in unknown_keys[:MAX_TYPO_CHECKS]:
        if suggestion := closest_match(key, PLUGIN_KEYS):
            setting = str(raw[key])
            raise CniError(
                UNSUPPORTED_FIELD,
                f"unknown key {key} (set to {setting[:MAX_QUOTED_LENGTH]})",
                f"did you mean {suggestion}?",
            )


def _get_object(parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return ``parent[key]`` if it is a JSON object, otherwise {}."""
    child = parent.get(key)
    return child if isinstance(child, dict) else {}


def _is_absolute_path(setting: object) -> bool:
    return isinstance(setting, str) and setting.startswith("/") and setting.isprintable()
