"""The measurements that the conformance files keep, as scenarios: 20 rule variants from the problem's history.

A measurement says ``loop`` when either of two calls loops: the client's, or that of a process in the pod to the
pod's own address, as a readiness check makes it. In twelve of the 74 only the second does: the answer to the sidecar's
own call with a foreign client's address has no mark, leaves by eth0, and the client resets it before it can loop.
"""

from __future__ import annotations

import os
from pathlib import Path

from meshnet.diagnosis.scenario import parse_cases
from meshnet.lab.scenario import ForeignRules, Scenario, Sidecar, Step, Variant
from meshnet.sidecar.envoy import DeclaredPort

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    from meshnet.diagnosis.scenario import Case, Measurement

SUBDIRECTORY = "original-source"
CLIENT_STEP, OWN_POD_STEP = "measured", "own pod"


def conformance_directory() -> Path:
    """Where the conformance files are: MESHNET_CONFORMANCE, or ``../shared/conformance`` from the project's root."""
    named = os.environ.get("MESHNET_CONFORMANCE")
    return Path(named) if named else Path(__file__).resolve().parents[3] / "shared" / "conformance"


def scenarios() -> tuple[Scenario, ...]:
    """The 20 cases; none where the files are absent. UsageError for files that aren't of their form."""
    file = conformance_directory() / SUBDIRECTORY / "cases.json"
    return (
        tuple(_scenario(case, file.parent) for case in parse_cases(file.read_text(), str(file)))
        if file.exists()
        else ()
    )


def _scenario(case: Case, place: Path) -> Scenario:
    text = (place / case.rules).read_text()
    variants = tuple(_variant(case, measurement, text) for measurement in case.measured)
    outcomes = sorted({measurement.outcome for measurement in case.measured})
    return Scenario(case.name, case.about, f"measured before: {', '.join(outcomes)}", "", variants)


def _variant(case: Case, measurement: Measurement, text: str) -> Variant:
    conduct, localnet = case.behaviour, measurement.route_localnet
    loopback = conduct.connect_to is not None
    sidecar = Sidecar(
        declared=(DeclaredPort(80, "tcp"),) if loopback else (),
        connect_to="loopback" if loopback else "original",
        uid=measurement.proxy_uid,
        gid=conduct.gid,
        original_source=conduct.uses_client_address,
    )
    mode: Literal["redirect", "tproxy"] = "tproxy" if conduct.transparent else "redirect"
    return Variant(
        f"uid {measurement.proxy_uid}, route_localnet {localnet}",
        rules=ForeignRules(text, bool(case.host.lookups), bool(localnet), mode, conduct.mark),
        sidecar=sidecar,
        families=(4,),
        backends=("iptables-legacy",),
        steps=(Step(CLIENT_STEP, expect=measurement.outcome), Step(OWN_POD_STEP, origin="pod", uid=0)),
    )
