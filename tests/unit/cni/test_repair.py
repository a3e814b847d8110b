"""Pod selection and repair policies, tested with fake pods."""

from __future__ import annotations

from typing import Any

import pytest

from meshnet.cni.agent import repair as module
from meshnet.cni.agent.evictions import COOLDOWN_SECONDS, Evictor
from meshnet.cni.agent.repair import POLICIES, UNCAPTURED_LABEL, repair
from meshnet.cni.plugin.config import parse_config
from meshnet.cni.sandboxes import Sandbox
from meshnet.core.model.errors import CniError
from tests.cni.api import injected_pod
from tests.unit.cni.pods import FakePod, Pods

CONFIG = parse_config("ADD", {"cniVersion": "1.1.0", "name": "net", "kubernetes": {"kubeconfig": "/k"}})


class Node:
    """A fake node that acts as both the Kubernetes API and the sandbox index."""

    def __init__(self, pods: Pods) -> None:
        self._pods = pods
        self.manifests: list[dict[str, Any]] = []
        self.sandboxes_by_uid: dict[str, list[Sandbox]] = {}
        self.api_calls: list[tuple[Any, ...]] = []

    def start_pod(self, name: str, **extra: Any) -> FakePod:
        path = f"/run/netns/{name}"
        self.sandboxes_by_uid[f"uid-{name}"] = [Sandbox(path)]
        self.manifests.append(injected_pod(name) | extra)
        return self._pods.add(path)

    def repair(self, policy: Any = "report", config: Any = CONFIG) -> dict[str, str]:
        self.reports = repair(self, config, "here", policy)  # type: ignore[arg-type]
        return {report.name: report.state for report in self.reports}

    def list_pods(self, node: str) -> list[dict[str, Any]]:
        assert node == "here"
        return self.manifests

    def label(self, namespace: str, name: str, labels: dict[str, str | None]) -> None:
        if name == "refused":
            raise CniError(11, "the API says no", "403")
        self.api_calls.append(("label", namespace, name, labels))

    def evict(self, namespace: str, name: str, uid: str) -> str:
        self.api_calls.append(("evict", namespace, name, uid))
        return ""

    def find(self, pod: str, uid: str) -> list[Sandbox]:
        assert pod.startswith("shop/")
        return self.sandboxes_by_uid.get(uid, [])

    def recorded_spec(self, pod: str, uid: str) -> None:
        return None

    def open(self, sandbox: Sandbox) -> FakePod:
        return self._pods.open(sandbox.path)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    pods = Pods()
    fake = Node(pods)
    monkeypatch.setattr(module, "SandboxIndex", lambda *_: fake)
    monkeypatch.setattr(module, "run_in_netns", pods.run_in_netns)
    monkeypatch.setattr(module, "run_in_child", lambda _, action, memory: action())
    return fake


def test_captured_and_drifted_pods_are_reported(node: Node) -> None:
    node.start_pod("b-missed")
    node.start_pod("a-fine").rules = ["a-fine"]
    assert list(node.repair().items()) == [("a-fine", "captured"), ("b-missed", "drifted")]
    assert [report.has_correct_rules for report in node.reports] == [True, False]
    assert node.reports[1].details == "+ rules of b-missed"


def test_many_differences_are_counted(node: Node) -> None:
    node.start_pod("missed").drift = ("- x", "- y")
    node.repair()
    assert node.reports[0].details == '3 differences, such as "+ rules of missed"'


@pytest.mark.parametrize(
    ("policy", "state", "api_calls"),
    [
        ("report", "drifted", []),
        ("apply", "repaired", []),
        ("label", "labelled", [("label", "shop", "web", {UNCAPTURED_LABEL: "true"})]),
        ("delete", "deleted", [("evict", "shop", "web", "uid-web")]),
    ],
)
def test_effect_of_each_policy(node: Node, policy: str, state: str, api_calls: list[object]) -> None:
    pod = node.start_pod("web")
    assert node.repair(policy) == {"web": state}
    assert node.api_calls == api_calls
    assert pod.rules == (["web"] if policy == "apply" else [])


@pytest.mark.parametrize("policy", POLICIES)
def test_nothing_is_done_to_a_pod_that_is_captured(node: Node, policy: str) -> None:
    node.start_pod("web").rules = ["web"]
    assert node.repair(policy) == {"web": "captured"}
    assert node.api_calls == []


@pytest.mark.parametrize("rules", [["web"], []])
def test_correct_label_is_not_rewritten(node: Node, rules: list[str]) -> None:
    node.start_pod("web").rules = rules
    if not rules:
        node.manifests[0]["metadata"]["labels"] = {UNCAPTURED_LABEL: "true"}
    assert node.repair("label") == {"web": "captured" if rules else "labelled"}
    assert node.api_calls == []


@pytest.mark.parametrize("selected", [True, False])
def test_stale_label_is_removed(node: Node, selected: bool) -> None:
    node.start_pod("web").rules = ["web"]
    node.manifests[0]["metadata"]["labels"] = {UNCAPTURED_LABEL: "true"}
    if not selected:
        node.manifests[0]["metadata"]["annotations"] = {}
    assert node.repair("label") == ({"web": "captured"} if selected else {})
    assert node.api_calls == [("label", "shop", "web", {UNCAPTURED_LABEL: None})]


def test_pod_in_unknown_state_keeps_its_label(node: Node) -> None:
    node.start_pod("web")
    node.manifests[0]["metadata"]["labels"] = {UNCAPTURED_LABEL: "true"}
    node.sandboxes_by_uid.clear()
    assert node.repair("label") == {"web": "unknown"}
    assert node.api_calls == []


def test_report_explains_why_a_pod_was_not_deleted(node: Node) -> None:
    node.start_pod("web")
    node.manifests[0]["metadata"]["ownerReferences"] = []
    assert node.repair("delete") == {"web": "drifted"}
    assert node.reports[0].details == "+ rules of web; not deleted because it has no controller to recreate it"


@pytest.mark.parametrize("policy", ["report", "apply"])
def test_new_rules_are_written_with_the_configured_backend(node: Node, policy: str) -> None:
    pod = node.start_pod("web")
    raw = {"cniVersion": "1.1.0", "name": "n", "kubernetes": {"kubeconfig": "/k"}, "backend": "nftables"}
    node.repair(policy, parse_config("ADD", raw))
    assert pod.backends == (["auto", "nftables"] if policy == "apply" else ["auto"])


@pytest.mark.parametrize(
    "extra",
    [
        {"status": {"phase": "Pending"}},
        {"status": {"phase": "Succeeded"}},
        {"status": None},
        {"metadata": {**injected_pod("web")["metadata"], "deletionTimestamp": "2026-01-01T00:00:00Z"}},
        {"metadata": {**injected_pod("web")["metadata"], "annotations": {}}},
        {"spec": {**injected_pod("web")["spec"], "hostNetwork": True}},
    ],
)
def test_stopped_and_unselected_pods_are_skipped(node: Node, extra: dict[str, Any]) -> None:
    node.start_pod("web", **extra)
    assert node.repair("delete") == {}
    assert node.api_calls == []


def test_excluded_namespace_is_skipped(node: Node) -> None:
    node.start_pod("web")
    raw = {"cniVersion": "1.1.0", "name": "n", "kubernetes": {"kubeconfig": "/k"}, "excludeNamespaces": ["x", "shop"]}
    assert node.repair(config=parse_config("ADD", raw)) == {}


def test_error_in_one_pod_does_not_affect_others(node: Node) -> None:
    invalid_pod = injected_pod("a-wrong", **{"traffic.sidecar.istio.io/includeInboundPorts": "x"})
    node.start_pod("a-wrong", **invalid_pod)
    node.start_pod("refused")
    node.start_pod("b-gone")
    node.sandboxes_by_uid["uid-b-gone"] = []
    node.start_pod("web")
    assert node.repair("label") == {
        "a-wrong": "unknown",
        "b-gone": "unknown",
        "refused": "drifted",
        "web": "labelled",
    }
    assert node.reports[2].details == "the API says no: 403; + rules of refused"


def test_namespace_deleted_during_the_check(node: Node) -> None:
    node.start_pod("web")
    node._pods.by_path.clear()
    assert node.repair() == {"web": "unknown"}
    assert "there is no" in node.reports[0].details


@pytest.mark.parametrize("attribute", ["is_current", "is_initial"])
@pytest.mark.parametrize("policy", POLICIES)
def test_agent_namespace_is_never_changed(node: Node, attribute: str, policy: str) -> None:
    pod = node.start_pod("web")
    setattr(pod, attribute, True)
    assert node.repair(policy) == {"web": "unknown"}
    assert (pod.rules, node.api_calls) == ([], [])


def test_all_namespaces_of_a_pod_are_checked(node: Node) -> None:
    """A sandbox that was stopped without a DEL may have left a second namespace behind."""
    node.start_pod("web").rules = ["web"]
    second = node._pods.add("/run/netns/second")
    node.sandboxes_by_uid["uid-web"].append(Sandbox("/run/netns/second"))
    assert node.repair() == {"web": "drifted"}
    assert node.repair("apply") == {"web": "repaired"}
    assert second.rules == ["web"]


def test_incomplete_repair_is_reported_as_drifted(node: Node) -> None:
    node.start_pod("web").drift = ("- a rule before all others",)
    assert node.repair("apply") == {"web": "drifted"}
    assert node.reports[0].details == "- a rule before all others"


@pytest.mark.parametrize("policy", ["apply", "delete"])
def test_another_programs_rule_causes_no_write_and_no_eviction(node: Node, policy: str) -> None:
    pod = node.start_pod("web")
    pod.rules = ["web"]
    pod.diversion = "remove the NOTRACK rule"
    assert node.repair(policy) == {"web": "drifted"}
    assert node.reports[0].details.startswith(pod.diversion)
    assert (pod.backends, node.api_calls) == (["auto"], [])


def test_a_replacement_with_another_programs_rule_is_never_evicted(node: Node) -> None:
    now = [0.0]
    evictor = Evictor(clock=lambda: now[0])
    for name, state in (("first", "deleted"), ("replacement", "drifted")):
        node.manifests.clear()
        node.start_pod(name).diversion = "remove the rule before meshnet's"
        node.manifests[0]["metadata"]["ownerReferences"] = [{"kind": "ReplicaSet", "uid": "web", "controller": True}]
        (report,) = repair(node, CONFIG, "here", "delete", evictor=evictor)  # type: ignore[arg-type]
        assert report.state == state
        now[0] += 2 * COOLDOWN_SECONDS


FAILED = {"terminated": {"exitCode": 126}}


@pytest.mark.parametrize(
    ("phase", "container", "details"),
    [
        ("Pending", {"state": FAILED}, "stuck in istio-validation: + rules of web"),
        ("Pending", {"state": {"waiting": {}}, "lastState": FAILED}, "stuck in istio-validation: + rules of web"),
        ("Pending", {"name": "proxy", "state": {"running": {}}}, "+ rules of web"),
        ("Pending", {"state": {"waiting": {"reason": "PodInitializing"}}, "lastState": {}}, None),  # ADD may be running
        ("Failed", {"state": FAILED}, None),
    ],
)
def test_a_pending_pod_is_checked_once_a_container_has_started(node, phase, container, details):
    node.start_pod("web", status={"phase": phase, "initContainerStatuses": [{"name": "istio-validation", **container}]})
    assert node.repair("delete") == ({"web": "deleted"} if details else {})
    assert [report.details for report in node.reports] == ([f"rules had drifted ({details})"] if details else [])


def gated(name: str, gate: dict[str, Any], app: str = "waiting", phase: str = "Pending") -> dict[str, Any]:
    containers = [{"name": "app", "state": {app: {}}}]
    return {"phase": phase, "initContainerStatuses": [{"name": name, **gate}], "containerStatuses": containers}


CRASHING = {"state": {"waiting": {}}, "lastState": {"terminated": {"exitCode": 126}}}


@pytest.mark.parametrize(
    ("status", "is_repaired"),
    [
        (gated("istio-validation", CRASHING), True),
        (gated("istio-validation", CRASHING, "terminated", "Running"), True),  # after a reboot
        (gated("istio-validation", {"state": {"waiting": {}}}), True),
        (gated("istio-validation", CRASHING, "running", "Running"), False),
        (gated("istio-validation", {"state": {"terminated": {"exitCode": 0}}}), False),
        (gated("migration", CRASHING), False),
        (gated("meshnet-proxy", CRASHING), False),  # without meshnet/spec, it writes its own rules
        ({"phase": "Running"}, False),
    ],
)
def test_the_default_agent_repairs_only_waiting_pods(node: Node, status: dict[str, Any], is_repaired: bool) -> None:
    pod = node.start_pod("web", status=status)
    assert node.repair("waiting") == ({"web": "repaired"} if is_repaired else {})
    assert (bool(pod.rules), node.api_calls) == (is_repaired, [])


@pytest.mark.parametrize("has_started", [False, True])
def test_an_injected_pod_waits_until_its_proxy_has_started(node: Node, has_started: bool) -> None:
    pod = node.start_pod("web", status=gated("meshnet-proxy", {"state": {"running": {}}, "started": has_started}))
    node.manifests[0]["metadata"]["annotations"] = {"meshnet/spec": "{}"}
    node.repair("waiting")
    assert bool(pod.rules) != has_started
