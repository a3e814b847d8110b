"""Build lab scenarios that check the lab's results against reference measurements.

The reference data (the "conformance files") has 20 rule sets from past attempts to preserve the client's address
through a sidecar. For each rule set, it records the address that the application saw.

Each scenario connects to the pod twice: once from the client, and once from the pod itself. The outcome is ``loop``
if either connection causes a redirect loop. See docs/guides/lab.md for details.
"""

from __future__ import annotations

import os
from pathlib import Path

from meshnet.diagnosis.scenario import parse_cases
from meshnet.lab.scenario import ForeignRules, Scenario, Sidecar, Step, Variant
from meshnet.model.cidr import format_address
from meshnet.sidecar.envoy import DeclaredPort

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    from meshnet.diagnosis.scenario import Case, Measurement

SUBDIRECTORY = "original-source"
CLIENT_STEP, OWN_POD_STEP = "measured", "own pod"


def conformance_directory() -> Path:
    """Return $MESHNET_CONFORMANCE, or by default ``../shared/conformance`` relative to the project root."""
    override = os.environ.get("MESHNET_CONFORMANCE")
    return Path(override) if override else Path(__file__).resolve().parents[3] / "shared" / "conformance"


def scenarios() -> tuple[Scenario, ...]:
    """Return one scenario for each rule set in the conformance files, or () if the files are missing.

    Raises UsageError if the files are malformed.
    """
    file = conformance_directory() / SUBDIRECTORY / "cases.json"
    if not file.exists():
        return ()
    return tuple(_build_scenario(case, file.parent) for case in parse_cases(file.read_text(), str(file)))


def _build_scenario(case: Case, directory: Path) -> Scenario:
    """Build the scenario for one rule set, with one variant per measurement."""
    rules_text = (directory / case.rules).read_text()
    variants = tuple(_build_variant(case, measurement, rules_text) for measurement in case.measured)
    outcomes = sorted({measurement.outcome for measurement in case.measured})
    symptom = f"Previously measured outcomes: {', '.join(outcomes)}"
    # The first step is the client's request. A variant is broken if the application sees anything but the client's IP.
    broken = [variant.name for variant in variants if variant.steps[0].expect != format_address(4, case.client)]
    if not broken:
        return Scenario(case.name, case.about, symptom, fix="", variants=variants)
    fix = "Use meshnet's rules with inbound.originalSource."
    return Scenario(
        case.name, case.about, symptom, fix, variants, problem_variant=broken[0], fix_variant="source-kept/tproxy"
    )


def _build_variant(case: Case, measurement: Measurement, rules_text: str) -> Variant:
    """Return a scenario variant that reproduces a recorded measurement, with the same rules, sidecar and sysctls."""
    sidecar_behaviour = case.sidecar
    route_localnet = measurement.route_localnet
    connects_to_loopback = sidecar_behaviour.connect_to is not None
    sidecar = Sidecar(
        declared=(DeclaredPort(80, "tcp"),) if connects_to_loopback else (),
        connect_to="loopback" if connects_to_loopback else "original",
        uid=measurement.proxy_uid,
        gid=sidecar_behaviour.gid,
        original_source=sidecar_behaviour.uses_client_address,
    )
    mode: Literal["redirect", "tproxy"] = "tproxy" if sidecar_behaviour.transparent else "redirect"
    return Variant(
        f"uid {measurement.proxy_uid}, route_localnet {route_localnet}",
        rules=ForeignRules(
            rules_text,
            policy_routing=bool(case.network.policy_rules),
            route_localnet=bool(route_localnet),
            mode=mode,
            mark=sidecar_behaviour.mark,
        ),
        sidecar=sidecar,
        families=(4,),
        backends=("iptables-legacy",),
        steps=(Step(CLIENT_STEP, expect=measurement.outcome), Step(OWN_POD_STEP, origin="pod", uid=0)),
    )
