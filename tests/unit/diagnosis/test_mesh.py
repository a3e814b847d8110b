"""Each mesh is detected, and its healthy pods have no errors or warnings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from meshnet.diagnosis.examine import diagnose_pod
from meshnet.diagnosis.mesh import describe_setup, detect_mesh
from meshnet.diagnosis.observed import ObservedPod
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.subject import merge_loaded_rules, rules_from_text
from meshnet.model.marks import Mark
from meshnet.model.routing import (
    PolicyRule,
)
from meshnet.model.value import replace
from tests import conformance
from tests.netns.golden import restore_inputs
from tests.unit.diagnosis.observed_pods import AMBIENT, LINKERD, WEBAPP, healthy_pod, pod_with, socket

FILES = (("istio-cni", "*.golden"), ("iptables-save", "*.iptables-nft.txt"), ("iptables-save", "*.iptables.txt"))


def test_describe_setup() -> None:
    assert describe_setup(pod_with()) == "Istio sidecar, REDIRECT, proxy envoy (uid 1337)"
    assert describe_setup(pod_with("*nat\nCOMMIT\n", socket(80, None))) == ""


def test_linkerd() -> None:
    pod = healthy_pod(rules_from_text(LINKERD, "linkerd", 4), (2102,))
    mesh = detect_mesh(pod)
    assert mesh is not None and mesh.name == "Linkerd"
    assert not diagnose_pod(pod, PodSettings(), {}).findings


def test_ambient_mode_with_and_without_its_policy_rule() -> None:
    """The proxy's process is in another pod."""
    sockets = (socket(15001, None), socket(15006, None), socket(8080, WEBAPP))
    lost = diagnose_pod(pod_with(AMBIENT, *sockets), PodSettings(), {})
    assert lost.setup == "Istio ambient, REDIRECT, proxy outside of the pod"
    assert [finding.kind for finding in lost] == ["no-policy-rule"]
    subject = pod_with(AMBIENT).loaded_rules
    assert subject.network is not None
    host = replace(subject.network, policy_rules=(PolicyRule(4, Mark(0x111, 0xFFF), 100, priority=32764),))
    assert not diagnose_pod(ObservedPod(replace(subject, network=host), sockets), PodSettings(), {}).findings


@pytest.mark.conformance
@pytest.mark.parametrize(
    "path",
    [path for folder, pattern in FILES for path in conformance.files(folder, pattern)],
    ids=lambda path: path.name,
)
def test_rules_of_other_meshes(path: Path) -> None:
    if path.suffix == ".golden":
        rules = restore_inputs(path)
    else:
        other = path.with_name(path.name.replace(".iptables", ".ip6tables"))
        rules = {4: path.read_text(), 6: other.read_text() if other.exists() else ""}
    subjects = [
        rules_from_text(text.replace("ifPlaceholder", "lo"), path.name, family) for family, text in rules.items()
    ]  # type: ignore[arg-type]
    identities = tuple(int(number) for text in rules.values() for number in re.findall(r"--[ug]id-owner (\d+)", text))
    diagnosis = diagnose_pod(healthy_pod(merge_loaded_rules(subjects), identities), PodSettings(), {})
    assert diagnosis.setup.startswith(("Istio sidecar, ", "Kuma, "))
    assert diagnosis.healthy, str(diagnosis)
