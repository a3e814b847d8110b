"""Each mesh is detected, and its healthy rules give no error."""

import pytest

from meshnet.diagnosis.doctor.examine import diagnose, diagnose_snapshot
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.subject import merge_loaded_rules, rules_from_text
from tests import conformance
from tests.combinations import sample
from tests.unit.diagnosis.observed_pods import AMBIENT, WEBAPP, pod_with, socket
from tests.unit.diagnosis.saved_rules import IPTABLES_FILES, label, saved_texts

NFT_FILES = [
    path for name in ("istio-nftables", "istio-ambient/nftables") for path in conformance.files(name, "*.golden")
]


def test_describe_setup():
    assert diagnose_snapshot(pod_with(), PodSettings()).setup == "Istio sidecar, REDIRECT, proxy envoy (uid 1337)"
    assert diagnose_snapshot(pod_with("*nat\nCOMMIT\n", socket(80, None)), PodSettings()).setup == ""
    unused = diagnose_snapshot(pod_with("*nat\nCOMMIT\n"), PodSettings())
    assert unused.setup == "no redirection, proxy envoy (uid 1337)"


def test_ambient_mode_without_its_policy_rule():
    sockets = (socket(15001, None), socket(15006, None), socket(8080, WEBAPP))
    lost = diagnose_snapshot(pod_with(AMBIENT, *sockets), PodSettings())
    assert lost.setup == "Istio ambient, REDIRECT, proxy outside of this namespace"
    assert [(finding.kind, finding.tried) for finding in lost] == [("no-policy-rule", True)]


@pytest.mark.quick_cases(3)
@pytest.mark.conformance
@pytest.mark.parametrize("path", sample(IPTABLES_FILES + NFT_FILES, every=5, name=label))
def test_rules_of_other_meshes(path):
    texts = {None: path.read_text()} if path in NFT_FILES else saved_texts(path)
    loaded = merge_loaded_rules([rules_from_text(text, path.name, family) for family, text in texts.items()])
    diagnosis = diagnose(loaded, PodSettings())
    assert not diagnosis.with_severity("error"), str(diagnosis)
    # Kuma answers the DNS queries of virtual networks in another conntrack zone.
    assert all(finding.summary.startswith("forwarded") for finding in diagnosis), str(diagnosis)
