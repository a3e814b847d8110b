"""The results of ``meshnet cni repair`` in the Prometheus text format."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from meshnet.cni.agent.repair import PodReport
from meshnet.compat import POD_STATES
from meshnet.core.model.prometheus import format_metric


def write_atomically(path: str, text: str) -> None:
    """Replace a file atomically, so that a collector never reads partial metrics. Raises OSError on failure."""
    temp_path = Path(f"{path}.{os.getpid()}")
    try:
        temp_path.write_text(text, encoding="utf-8")
        temp_path.replace(path)
    except OSError:
        temp_path.unlink(missing_ok=True)
        raise


def format_metrics(reports: Sequence[PodReport] | None, node: str) -> str:
    """Return the metrics text, with one sample per pod. ``reports`` is None if the pods could not be checked."""
    is_up = [({"node": node}, reports is not None)]
    text = format_metric("cni_repair_up", "gauge", "Whether the node's pods could be checked.", is_up)
    if reports is None:
        return text
    pods = [
        (
            {"node": node, "namespace": report.namespace, "pod": report.name, "state": report.state},
            report.has_correct_rules,
        )
        for report in reports
    ]
    description = "1 if the pod is known to be intercepted as configured, otherwise 0."
    text += format_metric("cni_pod_captured", "gauge", description, pods)
    states: list[str] = [report.state for report in reports]
    counts = [({"node": node, "state": state}, states.count(state)) for state in dict.fromkeys((*POD_STATES, *states))]
    return text + format_metric("cni_pods", "gauge", "Deprecated: pods by state.", counts)
