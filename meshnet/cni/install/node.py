"""Helpers for the ``meshnet cni`` commands: load the plugin's configuration, from the user or from this node."""

from __future__ import annotations

import contextlib
import os
import re
from importlib import import_module
from typing import Any

from meshnet.cni.install import multus
from meshnet.cni.install.network_files import NetworkFiles
from meshnet.cni.install.networks import Network, list_networks
from meshnet.cni.install.node_files import BINARY_NAME, read_text
from meshnet.cni.install.paths import NodePaths
from meshnet.cni.install.placement import find_pod_network
from meshnet.cni.kubernetes import in_cluster_account_dir
from meshnet.cni.plugin.config import Config, decode_config, parse_config
from meshnet.cni.plugin.defaults import ISTIO_SETTING_BY_FIELD
from meshnet.cni.protocol import LATEST_VERSION
from meshnet.core.model.errors import CniError, NotReady, SpecError, ToolError
from meshnet.core.spec.dialects.load import parse_yaml
from meshnet.core.spec.load import decode_interception, load_data, with_header
from meshnet.core.spec.nodes import NO_LINE, ListNode, Mapping, Node
from meshnet.core.spec.tree import parse_tree

NUMBER = re.compile(r"0|[1-9][0-9]*|0x[0-9a-fA-F]+")


def parse_entry(text: str, source: str) -> dict[str, Any]:
    """Parse and validate the JSON entry that configures the plugin in a CNI network, or build one from a spec.

    ``source`` names the file in error messages. Raises SpecError for an invalid entry, which would stop all pods from
    starting if it were installed.
    """
    root = _parse_nodes(text, source)
    if _has_header(root):
        return {"interception": parse_spec_fields(text, source)}
    try:
        entry = decode_config(text.encode())
        # Use placeholders for the keys that the runtime and the installer add later.
        full_config = {"cniVersion": LATEST_VERSION, "name": "any", **entry}
        if isinstance(entry.get("kubernetes"), dict):
            full_config["kubernetes"] = {"kubeconfig": "/any", **entry["kubernetes"]}
        parse_config("ADD", full_config)
    except CniError as error:
        raise SpecError([f"{source}: {error}"]) from None
    if isinstance(fields := root.get("interception"), Mapping):
        decode_interception(with_header(fields), source)  # its errors have line numbers
    load_data(entry.get("interception") or {}, f"{source}: interception")  # as the plugin will read it
    return entry


def parse_spec_fields(text: str, source: str) -> dict[str, Any]:
    """Return a spec, or some of its fields, as JSON data. Raises SpecError, naming ``source``, if they are invalid."""
    root = parse_tree(text, source)
    try:
        decode_interception(with_header(root), source)
    except SpecError:
        if not _has_header(root) and (values := _read_like_helm(text)):
            return values
        raise
    return dict(_to_data(root))


def _parse_nodes(text: str, source: str) -> Mapping:
    """Return the nodes of an entry or a spec. Errors in JSON are left to the plugin's own parser."""
    try:
        return parse_tree(text, source)
    except SpecError:
        if text.lstrip()[:1] in ("", "{", "["):
            return Mapping(NO_LINE, [])
        raise


def _has_header(root: Mapping) -> bool:
    return bool(root.get("apiVersion") or root.get("kind"))


def _read_like_helm(text: str) -> dict[str, Any]:
    """Return fields that are valid as the chart's values, whose YAML has ``yes`` and merge keys, or else {}."""
    try:
        fields: dict[str, Any] = parse_yaml(text, "", "spec", convert_scalars=True)
        load_data(fields, "")
    except SpecError:
        return {}
    return fields


def _to_data(node: Node) -> Any:
    """Convert a part of a valid spec to JSON data with the same meaning. PyYAML would turn ``off`` into false."""
    if isinstance(node, Mapping):
        return {_to_data(key): _to_data(child) for key, child in node.entries}
    if isinstance(node, ListNode):
        return [_to_data(item) for item in node.items]
    if node.is_null:
        return None
    if node.unquoted and node.text.lower() in ("true", "false"):
        return node.text.lower() == "true"
    if node.unquoted and NUMBER.fullmatch(node.text):
        return int(node.text, 0)
    return node.text


def injector_notes(interception: dict[str, Any]) -> list[str]:
    """Return a note for each default that has no effect on the pods that Istio injects."""
    fields = load_data(interception, "interception").source.key_lines
    return [
        f"Istio sets {path} for every pod that it injects, which overrides this default: use Istio's {setting}"
        for path, setting in ISTIO_SETTING_BY_FIELD.items()
        if path in fields
    ]


def installed_config(paths: NodePaths, *, any_network: bool = False) -> Config:
    """Return the plugin's configuration as installed on the node. Raises ToolError if it is not installed.

    With ``any_network``, later networks count too. That is for a process that can't see which ones the runtime skips.
    """
    directory = paths.mounted_conf_dir
    try:
        if paths.multus and os.path.lexists(f"{directory}/{multus.CONFIG_FILE}"):
            return parse_config("ADD", decode_config(read_text(f"{directory}/{multus.CONFIG_FILE}").encode()))
        if paths.multus and not list_networks(directory):
            raise NotReady(f"{directory}/{multus.CONFIG_FILE} doesn't exist")
        network = find_pod_network(paths)
        entry = _first_entry(directory, network) if any_network and not paths.network else None
        entry = entry or NetworkFiles(directory).find_entry(network)
        if entry is None:
            raise ToolError(f"{directory}/{network.file} doesn't use {BINARY_NAME}", hint="run `meshnet cni install`")
        return parse_config("ADD", {"cniVersion": LATEST_VERSION, **entry})
    except NotReady as error:
        raise ToolError(
            f"cannot load the {BINARY_NAME} configuration: {error}", hint="run `meshnet cni install`"
        ) from None


def _first_entry(directory: str, first: Network) -> dict[str, Any] | None:
    """Return the entry of ``first``, or else of the next network for pods that has one."""
    for network in (first, *(network for network in list_networks(directory) if not network.unsuitable_reason)):
        with contextlib.suppress(NotReady):
            if entry := NetworkFiles(directory).find_entry(network):
                return entry
    return None


def credentials_path(config: Config, root: str) -> str:
    """Return the path of the API credentials: this pod's service account, or else the plugin's kubeconfig.

    ``root`` is where the node's file system is mounted. Raises ToolError if there are no credentials.
    """
    if account := in_cluster_account_dir():
        return account
    if not config.kubeconfig:
        hint = "add kubernetes.kubeconfig to the meshnet-cni entry in the network configuration"
        raise ToolError("cannot access the Kubernetes API: the installed plugin has no kubeconfig", hint=hint)
    return f"{root}{config.kubeconfig}"


def __getattr__(name: str) -> Any:
    if name not in ("why_not_ready", "STATUS_VERSION", "BUNDLED_TOOL_DIRS"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("meshnet.cni.install.readiness"), name)  # its new module imports this one
