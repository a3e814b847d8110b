"""Multus, which runs a pod's main network and then the further networks that the pod asks for.

Its configuration has a copy of the main network in ``delegates``, or names a file in ``clusterNetwork``. The plugin can
join that network, or be a network of its own, as OpenShift requires.

For the latter, Istio's injector adds ``default/istio-cni`` to each pod's networks, and that name can't be changed. If
the NetworkAttachmentDefinition has no configuration, Multus uses the file on the node that has the same ``name``.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from typing import Any

from meshnet.cni.install.conflist import (
    PLUGIN_TYPE,
    Span,
    add_entry,
    find_entry,
    parse_items,
    parse_members,
    remove_nested_entries,
    wrap_in_list,
)
from meshnet.cni.install.networks import CONFIG_EXTENSIONS, Network, list_networks
from meshnet.cni.install.node_files import Step, Write, read_text
from meshnet.core.model.errors import NotReady

NETWORK_NAMESPACE = "default"
NETWORK_NAME = "istio-cni"
CONFIG_FILE = f"{PLUGIN_TYPE}.conf"

PLUGIN_TYPES = ("multus", "multus-shim")

CNI_VERSION = "0.3.1"
"""Every version of Multus accepts results in this version."""


def config_steps(directory: str, entry: dict[str, Any]) -> tuple[Step, ...]:
    """Return the step that writes the network, or () if it is up to date. Raises NotReady if its name is taken."""
    for network in list_networks(directory):
        if network.name == NETWORK_NAME and network.file != CONFIG_FILE:
            raise NotReady(
                f"{directory}/{network.file} already defines the network {NETWORK_NAME}", "uninstall istio-cni first"
            )
    path = f"{directory}/{CONFIG_FILE}"
    text = json.dumps({"cniVersion": CNI_VERSION, **entry, "name": NETWORK_NAME}, indent=2) + "\n"
    before = read_text(path) if os.path.lexists(path) else ""
    return () if text == before else (Write(path, text, f"write network {NETWORK_NAME} for Multus to {path}", before),)


def is_multus(network: Network) -> bool:
    return any(plugin in PLUGIN_TYPES for plugin in network.plugins)


def cluster_network(text: str) -> str:
    """Return the path or the name of the main network in a configuration of Multus, or "" if it has none."""
    names = (plugin.get("clusterNetwork") for plugin in _multus_plugins(text))
    return next((name for name in names if isinstance(name, str)), "")


def main_file(text: str, directory: str) -> str:
    """Return the name of the file in ``directory`` from which Multus reads its main network, or ""."""
    named_directory, file = os.path.split(cluster_network(text))
    # Multus sees the node's files under a prefix of its own, such as /host.
    named_directory = re.sub("^/host(root)?/", "/", named_directory)
    own_names = (directory, os.path.realpath(directory))
    is_this_directory = bool(named_directory) and any(name.endswith(named_directory) for name in own_names)
    return file if is_this_directory and file.endswith(CONFIG_EXTENSIONS) else ""


def delegates(text: str) -> list[str]:
    """Return the networks that are copied into a configuration of Multus, as JSON."""
    lists = (plugin.get("delegates") for plugin in _multus_plugins(text))
    return [json.dumps(item) for items in lists if isinstance(items, list) for item in items if isinstance(item, dict)]


def delegate_plugins(text: str) -> list[str]:
    """Return the types of the plugins in the ``delegates``."""
    return [str(plugin.get("type")) for network in delegates(text) for plugin in _plugins(network)]


def main_delegate(text: str) -> str:
    """Return the main network that is copied into a single-plugin configuration of Multus, or ""."""
    span = _main_delegate_span(text)
    return text[span.start : span.end] if span else ""


def add_to_main_delegate(text: str, entry: dict[str, Any]) -> str:
    """Return the configuration with the entry in its ``main_delegate``, or "" if that can't take one."""
    with contextlib.suppress(NotReady):
        if find_entry(main_delegate(text)) == entry:
            return text
    text = remove_nested_entries(text)
    if (span := _main_delegate_span(text)) is None:
        return ""
    add = add_entry if "plugins" in span.data else wrap_in_list
    try:
        return text[: span.start] + add(text[span.start : span.end], entry).strip() + text[span.end :]
    except NotReady:  # such as a delegate without a name
        return ""


def _main_delegate_span(text: str) -> Span | None:
    if not _multus_plugins(text) or cluster_network(text):
        return None
    items = parse_items(text, parse_members(text).get("delegates"))
    return items[0] if items and isinstance(items[0].data, dict) else None


def _multus_plugins(text: str) -> list[dict[str, Any]]:
    return [plugin for plugin in _plugins(text) if plugin.get("type") in PLUGIN_TYPES]


def _plugins(text: str) -> list[dict[str, Any]]:
    """Return the plugins of a list, or the only one of a single-plugin configuration."""
    network = {key: span.data for key, span in parse_members(text).items()}
    plugins = network.get("plugins", [network])
    return [plugin for plugin in plugins if isinstance(plugin, dict)] if isinstance(plugins, list) else []
