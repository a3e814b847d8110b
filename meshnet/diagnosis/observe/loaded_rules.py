"""Read a live namespace's rules and network for the simulator, without loading the rest of doctor."""

from __future__ import annotations

from meshnet.core.kernel.netns import Namespace, NamespaceRef
from meshnet.core.model.errors import UnsupportedError
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.diagnosis.cgroups import Cgroups, with_stale_cgroups
from meshnet.diagnosis.observe.active_rules import ActiveRules, read_active_rules
from meshnet.diagnosis.observe.cgroups import read_cgroups
from meshnet.diagnosis.observe.host import read_network_config
from meshnet.diagnosis.subject import LoadedRules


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
    cgroups = read_cgroups(active_rules.dumps) if active_rules.dumps else Cgroups()
    return to_loaded_rules(namespace.ref, active_rules, read_network_config(namespace), cgroups), active_rules


def to_loaded_rules(
    ref: NamespaceRef, active_rules: ActiveRules, network: NetworkConfig, cgroups: Cgroups
) -> LoadedRules:
    notes = (*active_rules.notes, *active_rules.order_warnings)
    rules = tuple(with_stale_cgroups(rule_set, cgroups) for rule_set in active_rules.rules)
    if rules != active_rules.rules:
        notes += ("a rule refers to a cgroup that has been deleted since it was loaded (see meshnet doctor)",)
    return LoadedRules(str(ref), rules, notes=notes, network=network, unread=active_rules.unread)
