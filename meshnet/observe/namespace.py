"""Combine a live namespace's rules, network and processes into the input of a diagnosis."""

from __future__ import annotations

from meshnet.diagnosis.observed import ObservedPod
from meshnet.diagnosis.subject import LoadedRules
from meshnet.kernel.netlink.sockets import listening_sockets
from meshnet.kernel.netns import Namespace
from meshnet.model.errors import UnsupportedError
from meshnet.observe.active_rules import ActiveRules, read_active_rules
from meshnet.observe.files import File
from meshnet.observe.host import conntrack_usage, read_network_config
from meshnet.observe.processes import read_envoy_listeners


def read_namespace(namespace: Namespace, *, for_tracing: bool = False) -> tuple[LoadedRules, ActiveRules]:
    """Read a namespace, and return (model for the simulator, active rules).

    With ``for_tracing``, raises UnsupportedError if several backends have rules and their evaluation order is unknown.
    """
    active_rules = read_active_rules(namespace)
    if for_tracing and active_rules.order_warnings:
        hint = "keep all rules in one backend; `meshnet doctor` shows which backends are in use"
        raise UnsupportedError([f"cannot trace: {warning}" for warning in active_rules.order_warnings], hint=hint)
    has_mesh_tables = any(counts["nftables"] for counts in active_rules.interception_counts.values())
    if for_tracing and has_mesh_tables and active_rules.has_legacy_rules:
        raise UnsupportedError(
            "cannot trace a namespace that has rules in both iptables-legacy and nftables",
            hint="use `meshnet explain` to simulate the packet instead",
        )
    network = read_network_config(namespace)
    notes = (*active_rules.notes, *active_rules.order_warnings)
    loaded_rules = LoadedRules(
        str(namespace.ref), active_rules.rules, notes=notes, network=network, unread=active_rules.unread
    )
    return loaded_rules, active_rules


def observe_pod(
    namespace: Namespace, loaded_rules: LoadedRules, active_rules: ActiveRules, envoy_config: File | None
) -> ObservedPod:
    """Collect the pod state that ``doctor`` checks: rules, listening sockets, Envoy's config and conntrack usage."""
    sockets = listening_sockets(namespace)
    envoy_listeners = read_envoy_listeners(namespace, sockets, envoy_config)
    return ObservedPod(loaded_rules, sockets, envoy_listeners, conntrack_usage(namespace), active_rules.foreign_tables)
