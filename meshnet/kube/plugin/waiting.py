"""What ``kubectl meshnet doctor`` says about a pod that can't start until it has its rules."""

from __future__ import annotations

from dataclasses import replace

from meshnet.cni.agent.waiting import find_closed_gate, has_started
from meshnet.cni.install.manifests import NAME
from meshnet.kube.checkup import Checkup, Problem
from meshnet.kube.objects import Object, text_at

KIND = "waits-for-rules"
FIX = (
    "make sure that the CNI plugin's agent is ready on the pod's node: "
    f"kubectl get pods -A -o wide -l app.kubernetes.io/name={NAME}. "
    "If there is none, install it with meshnet cni manifests. "
    "By default, it writes the rules within a minute. If the pod still waits then, delete it"
)


def failing_gate(pod: Object) -> str:
    """Return the container that has tested the pod's rules and still holds it back, or ""."""
    gate = find_closed_gate(pod)
    return text_at(gate, "name") if gate and has_started(gate) else ""


def explain_wait(gate: str, checkup: Checkup) -> Checkup:
    """Return the result for a waiting pod, given what its node has reported."""
    is_read = not checkup.failure and not any(entry.kind == "rules" for entry in checkup.unseen)
    if is_read and not (checkup.mesh or checkup.is_redirected):
        summary = f"the pod waits in {gate}, because it has no interception rules"
        detail = "the CNI plugin didn't write them when the pod was created"
        return replace(checkup, problems=(Problem("error", KIND, summary, FIX, details=(detail,)),), unseen=())
    # No proxy listens yet, so the other findings would mislead.
    log = f"kubectl logs -c {gate} shows why"
    if is_read:
        summary = f"the pod has rules, but {gate} has not accepted them yet"
        fix = "wait for the kubelet's next attempt, which can take five minutes, or delete the pod"
        problem = Problem("warning", KIND, summary, fix, details=(log,))
    else:
        summary = f"the pod waits in {gate}, which holds it back until its interception rules work"
        problem = Problem("warning", KIND, summary, FIX, details=(log,))
    return Checkup(mesh=checkup.mesh, problems=(problem,), failure=f"not started: it waits in {gate}")
