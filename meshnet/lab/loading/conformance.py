"""Build the scenarios of ``history.yaml``: past attempts to preserve the client's address, with measured outcomes.

Each measurement connects to the pod from the client and from the pod itself, and is ``loop`` if either connection
loops. The client alone can hide a loop: the proxy's SYN-ACK may leave by eth0, and the client then resets the
connection. The SYN-ACK for the pod's own address stays on lo.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from meshnet.core.model.names import SIDECAR_ID
from meshnet.lab.scenario import CLIENT_STEP, ENVOY_ERROR, OWN_POD_STEP, ForeignRules, Scenario, Sidecar, Step, Variant
from meshnet.lab.testbed.topology import ADDRESSES
from meshnet.proxy.envoy.bootstrap import DeclaredPort

ISTIO_URL = "https://github.com/istio/istio/"
CLIENT_ADDRESS = ADDRESSES["client"][4]

Case = dict[str, Any]
PartsByTable = dict[str, dict[str, list[str]]]


@cache
def scenarios() -> tuple[Scenario, ...]:
    history = yaml.safe_load(Path(__file__).with_name("history.yaml").read_text(encoding="utf-8"))
    return tuple(_build_scenario(name, case, history["parts"]) for name, case in history["cases"].items())


def _rules_text(parts_by_table: PartsByTable, selected: set[str]) -> str:
    """Return the selected parts as input for iptables-restore."""
    lines = []
    for table, parts in parts_by_table.items():
        rules = [f"-A {rule}" for name, part in parts.items() if name in selected for rule in part]
        lines += [f"*{table}", *rules, "COMMIT"]
    return "\n".join(lines) + "\n"


def _build_scenario(name: str, case: Case, parts: PartsByTable) -> Scenario:
    """Build a scenario with one variant per measurement. A bug also gets a variant with its fix."""
    setups = [
        case | {"uid": uid, "routeLocalnet": route_localnet, "outcome": outcome}
        for uid, outcomes in case["measured"].items()
        for route_localnet, outcome in enumerate(outcomes)
    ]
    scenario = Scenario(
        name,
        case["about"],
        case.get("symptom", "The application sees its client."),
        case.get("fix", ""),
        tuple(_build_variant(setup, parts) for setup in setups),
        cause=case.get("cause", ""),
        references=tuple(ISTIO_URL + page for page in case.get("istio", ())),
        old_name=case.get("oldName", ""),
    )
    broken = next((setup for setup in setups if setup["outcome"] != CLIENT_ADDRESS), None)
    if broken is None:
        return scenario
    if broken["outcome"] == "reset":  # most users met this on an HTTP port
        broken = broken | {"http": True, "outcome": ENVOY_ERROR}
    problem = _build_variant(broken, parts)
    fix = replace(_build_variant(_with_fix(broken), parts), name=f"uid {broken['uid']}, fixed")
    variants = tuple(dict.fromkeys((*scenario.variants, problem, fix)))
    return replace(scenario, variants=variants, problem_variant=problem.name, fix_variant=fix.name)


def _with_fix(setup: Case) -> Case:
    changes: Case = setup["fixed"]
    parts = {*setup["parts"], *changes.get("add", ())} - set(changes.get("remove", ()))
    return setup | {"parts": parts, "outcome": CLIENT_ADDRESS} | changes


def _build_variant(setup: Case, parts: PartsByTable) -> Variant:
    name = f"uid {setup['uid']}, route_localnet {setup['routeLocalnet']}"
    connect_to = setup.get("connectTo", "original")
    declared = (DeclaredPort(80, "tcp"),) if connect_to == "loopback" else ()
    steps = [Step(CLIENT_STEP, expect=setup["outcome"], label="request")]
    if setup.get("http"):
        name += ", HTTP"
        declared = (DeclaredPort(80, "http"),)
    else:
        steps.append(Step(OWN_POD_STEP, origin="pod", uid=0, label="request from the pod itself"))
    return Variant(
        name,
        rules=ForeignRules(
            _rules_text(parts, {"always", *setup["parts"]}),
            policy_routing=setup.get("policyRouting", True),
            route_localnet=bool(setup["routeLocalnet"]),
            mode="redirect" if "redirect" in setup["parts"] else "tproxy",
            mark=setup.get("mark", 0),
        ),
        sidecar=Sidecar(
            declared=declared,
            connect_to=connect_to,
            uid=setup["uid"],
            gid=SIDECAR_ID,
            original_source=setup.get("originalSource", False),
        ),
        families=(4,),
        backends=("iptables-legacy",),
        steps=tuple(steps),
    )
