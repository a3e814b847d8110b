"""Build the scenarios of ``history.yaml``: past attempts to preserve the client's address, with measured outcomes.

Each scenario connects to the pod twice: once from the client, and once from the pod itself. The outcome is ``loop``
if either connection causes a redirect loop. See docs/reference/scenarios.md for details.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import yaml

from meshnet.core.model.names import SIDECAR_ID
from meshnet.lab.scenario import ForeignRules, Scenario, Sidecar, Step, Variant
from meshnet.lab.testbed.topology import ADDRESSES
from meshnet.proxy.envoy.bootstrap import DeclaredPort

CLIENT_STEP = "measured"
OWN_POD_STEP = "own pod"
WORKING_RULES = "current-plus-nat-mark-return"
"""The case that the broken ones are compared with. It has the same form, so few rules differ."""

FAILURES = {"loop": "the proxy connects to itself in a loop", "reset": "the connection is reset"}


@cache
def scenarios() -> tuple[Scenario, ...]:
    history = yaml.safe_load(Path(__file__).with_name("history.yaml").read_text(encoding="utf-8"))
    return tuple(
        _build_scenario(name, case, _rules_text(history["parts"], {"always", *case["parts"]}))
        for name, case in history["cases"].items()
    )


def _rules_text(parts_by_table: dict[str, dict[str, list[str]]], selected: set[str]) -> str:
    """Return the selected parts as input for iptables-restore."""
    lines = []
    for table, parts in parts_by_table.items():
        rules = [f"-A {rule}" for name, part in parts.items() if name in selected for rule in part]
        lines += [f"*{table}", *rules, "COMMIT"]
    return "\n".join(lines) + "\n"


def _build_scenario(name: str, case: dict[str, Any], rules_text: str) -> Scenario:
    """Build the scenario for one rule set, with one variant per measurement."""
    variants = tuple(
        _build_variant(case, rules_text, uid, route_localnet, outcome)
        for uid, outcomes in case["measured"].items()
        for route_localnet, outcome in enumerate(outcomes)
    )
    # The first step is the client's request. A variant is broken if the application sees anything but the client's IP.
    broken = [variant.name for variant in variants if variant.steps[0].expect != ADDRESSES["client"][4]]
    if not broken:
        return Scenario(name, case["about"], "The application sees its client.", fix="", variants=variants)
    fix = f"Use the rules of {WORKING_RULES}, or meshnet's with inbound.originalSource."
    return Scenario(
        name,
        case["about"],
        _describe_symptom(case["measured"]),
        fix,
        variants,
        problem_variant=broken[0],
        fix_variant=f"{WORKING_RULES}/{broken[0]}",
        cause=case["cause"],
    )


def _describe_symptom(outcomes_by_uid: dict[int, list[str]]) -> str:
    """Say what goes wrong, and for which uid of the proxy if that matters."""
    symptoms = {}
    for uid, outcomes in outcomes_by_uid.items():
        wrong = dict.fromkeys(outcome for outcome in outcomes if outcome != ADDRESSES["client"][4])
        symptoms[uid] = ", or ".join(FAILURES.get(outcome, f"the application sees {outcome}") for outcome in wrong)
    if len(set(symptoms.values())) == 1:
        return f"{symptoms.popitem()[1].capitalize()}."
    return " ".join(f"If the proxy has uid {uid}, {text}." for uid, text in symptoms.items() if text)


def _build_variant(case: dict[str, Any], rules_text: str, uid: int, route_localnet: int, outcome: str) -> Variant:
    connect_to = case.get("connectTo", "original")
    return Variant(
        f"uid {uid}, route_localnet {route_localnet}",
        rules=ForeignRules(
            rules_text,
            policy_routing=case.get("policyRouting", True),
            route_localnet=bool(route_localnet),
            mode="redirect" if "redirect" in case["parts"] else "tproxy",
            mark=case.get("mark", 0),
        ),
        sidecar=Sidecar(
            declared=(DeclaredPort(80, "tcp"),) if connect_to == "loopback" else (),
            connect_to=connect_to,
            uid=uid,
            gid=SIDECAR_ID,
            original_source=case.get("originalSource", False),
        ),
        families=(4,),
        backends=("iptables-legacy",),
        steps=(Step(CLIENT_STEP, expect=outcome), Step(OWN_POD_STEP, origin="pod", uid=0)),
    )
