"""Validates the manifests offline against the Kubernetes schemas."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner

from meshnet import __version__
from meshnet.cli.main import meshnet
from meshnet.cni.agent.repair import POLICIES
from meshnet.cni.install.manifests import (
    AGENT_ACCOUNT,
    NAME,
    ClusterOptions,
    init_container,
    install_manifests,
    uninstall_manifests,
)
from meshnet.cni.install.paths import PROFILES
from tests.cni.api import rbac_rules

RELEASE = "1.31"


def validate(item: dict[str, Any]) -> None:
    kubernetes_validate.validate(item, RELEASE, strict=True)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("repair", ["", *POLICIES])
@pytest.mark.parametrize("taint", ["", "node.example.com/no-mesh"])
@pytest.mark.parametrize("profile", sorted(PROFILES))
def test_every_object_matches_its_schema(profile: str, taint: str, repair: str) -> None:
    objects = install_manifests(ClusterOptions("meshnet:1", paths=PROFILES[profile], taint=taint, repair=repair))
    kinds = [item["kind"] for item in objects if not item["kind"].endswith(("Account", "Role", "Binding"))]
    assert kinds[:3] == ["PriorityClass", "ConfigMap", "DaemonSet"]
    assert kinds[3:] == (["NetworkAttachmentDefinition"] if profile == "openshift" else [])
    for item in objects:
        if item["kind"] != "NetworkAttachmentDefinition":  # a custom resource, which has only metadata here
            validate(item)


def test_validator_rejects_a_misspelled_field() -> None:
    (*_, daemon_set) = install_manifests(ClusterOptions("meshnet:1"))
    daemon_set["spec"]["template"]["spec"]["hostNetworks"] = True
    with pytest.raises(kubernetes_validate.ValidationError):
        validate(daemon_set)


def permissions(account: str, **options: str) -> set[str]:
    return {f"{verb} {rule['resources'][0]}" for rule in rbac_rules(account, **options) for verb in rule["verbs"]}


BASE_PERMISSIONS = {"create serviceaccounts/token", "list daemonsets", "watch daemonsets"}


@pytest.mark.parametrize(
    ("options", "extra"),
    [
        ({}, {"list pods", "watch pods"}),
        ({"repair": "none"}, set()),
        ({"repair": "report"}, {"list pods", "watch pods"}),
        ({"repair": "apply"}, {"list pods", "watch pods"}),
        ({"repair": "label"}, {"list pods", "watch pods", "patch pods"}),
        ({"repair": "delete"}, {"list pods", "watch pods", "create pods/eviction"}),
        ({"taint": "a/b"}, {"list pods", "watch pods", "get nodes", "patch nodes"}),
    ],
)
def test_agent_permissions_follow_its_options(options: dict[str, str], extra: set[str]) -> None:
    assert permissions(AGENT_ACCOUNT, **options) == BASE_PERMISSIONS | extra
    assert permissions(NAME, **options) == {"get pods"}


def test_agent_can_create_tokens_only_for_the_plugin() -> None:
    objects = install_manifests(ClusterOptions("meshnet:1", repair="delete", taint="a/b"))
    (role,) = [item for item in objects if item["kind"] == "Role"]
    assert [rule["resourceNames"] for rule in role["rules"]] == [[NAME], [NAME]]
    pod = objects[-1]["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == AGENT_ACCOUNT
    command = pod["containers"][0]["command"]
    assert command[command.index("--daemon-set") + 1] == f"kube-system/{NAME}"


def test_init_container_fragment_fits_the_pod_schema() -> None:
    snippet = init_container("meshnet:1", ["-p", "15001"])
    snippet["spec"]["containers"] = [{"name": "application", "image": "web:1"}]
    validate({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, **snippet})


def test_init_container_gets_node_ips_only_if_needed() -> None:
    (container,) = init_container("meshnet:1", [], needs_node_ips=True)["spec"]["initContainers"]
    field = {"valueFrom": {"fieldRef": {"fieldPath": "status.hostIPs"}}}
    assert container["env"] == [{"name": "MESHNET_NODE_IPS", **field}]
    assert "env" not in init_container("meshnet:1", [])["spec"]["initContainers"][0]


def agent_pod(**extra: Any) -> dict[str, Any]:
    pod: dict[str, Any] = install_manifests(ClusterOptions("meshnet:1", **extra))[-1]["spec"]["template"]
    return pod


def test_the_agent_is_critical_and_releases_the_node_s_mounts():
    pod = agent_pod()["spec"]
    (uninstaller,) = uninstall_manifests(ClusterOptions("meshnet:1"))[0]["spec"]["template"]["spec"]["initContainers"]
    assert pod["priorityClassName"] == "system-node-critical"
    for container in (pod["containers"][0], uninstaller):
        (root,) = [mount for mount in container["volumeMounts"] if mount["mountPath"] == "/host"]
        assert root["mountPropagation"] == "HostToContainer"


def test_gke_gets_a_quota_for_critical_pods_outside_kube_system():
    objects = install_manifests(ClusterOptions("meshnet:1", "mesh", PROFILES["gke"]))
    (quota,) = [item for item in objects if item["kind"] == "ResourceQuota"]
    validate(quota)
    assert quota["metadata"]["namespace"] == "mesh"


def test_changed_settings_trigger_a_rollout() -> None:
    assert agent_pod() == agent_pod()
    assert agent_pod() != agent_pod(interception={"dns": {"capture": "all"}})
    assert agent_pod(log_level="debug")["spec"] == agent_pod()["spec"]


def test_surge_option_selects_the_update_strategy() -> None:
    strategies = [
        install_manifests(ClusterOptions("meshnet:1", surge=surge))[-1]["spec"]["updateStrategy"]
        for surge in (True, False)
    ]
    assert [item["rollingUpdate"] for item in strategies] == [
        {"maxSurge": 1, "maxUnavailable": 0},
        {"maxUnavailable": 1},  # before 1.22 there is no maxSurge, and 0 is refused
    ]


def test_uninstaller_runs_on_the_same_nodes_as_the_agent() -> None:
    cluster = ClusterOptions("meshnet:1", paths=PROFILES["k3s"])
    (item,) = uninstall_manifests(cluster)
    validate(item)
    pod, agent = item["spec"]["template"]["spec"], install_manifests(cluster)[-1]["spec"]["template"]["spec"]
    assert (pod["tolerations"], pod["nodeSelector"]) == (agent["tolerations"], agent["nodeSelector"])
    assert PROFILES["k3s"].conf_dir in pod["initContainers"][0]["command"]
    assert "serviceAccountName" not in pod


def run_cli(*args: str, code: int = 0) -> str:
    result = CliRunner().invoke(meshnet, args, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def test_commands_print_valid_manifests(tmp_path: Any) -> None:
    defaults = tmp_path / "defaults.yaml"
    defaults.write_text("profile: meshnet\ninbound: {mode: tproxy}\n")
    args = ("--backend", "nftables")
    text = run_cli(
        "cni", "manifests", "--interception", str(defaults), "--namespace", "mesh", "--profile", "k3s", *args
    )
    assert "&id" not in text
    objects = list(yaml.safe_load_all(text))
    for item in objects:
        validate(item)
    entry = json.loads(next(item for item in objects if item["kind"] == "ConfigMap")["data"]["entry.json"])
    assert entry["interception"] == {"profile": "meshnet", "inbound": {"mode": "tproxy"}}
    assert (entry["kubernetes"]["agent"], entry["backend"]) == ("mesh/meshnet-cni", "nftables")
    images = [item["image"] for item in objects[-1]["spec"]["template"]["spec"]["containers"]]
    assert images == [f"meshnet:{__version__}"] * 2
    as_json = json.loads(run_cli("cni", "manifests", "-o", "json"))
    assert [item["kind"] for item in as_json["items"]][-1] == "DaemonSet"
    assert yaml.safe_load(run_cli("cni", "manifests", "--uninstall"))["metadata"]["name"] == "meshnet-cni-uninstall"
    snippet = yaml.safe_load(run_cli("init-container", "--", "-b", "8080", "-m", "TPROXY"))
    assert snippet["spec"]["initContainers"][0]["command"] == ["meshnet-init", "-b", "8080", "-m", "TPROXY"]


def test_invalid_settings_are_rejected_before_deployment(tmp_path: Any) -> None:
    from meshnet.core.model.errors import SpecError

    invalid_file = tmp_path / "wrong.yaml"
    invalid_file.write_text("inbound: {mode: sideways}\n")
    with pytest.raises(SpecError, match="sideways"):
        run_cli("cni", "manifests", "--interception", str(invalid_file))
    with pytest.raises(SpecError):
        run_cli("init-container", "--", "--no-such-flag")


@pytest.mark.parametrize(("age", "code"), [(0, 0), (3600, 1), (None, 1)])
def test_repair_is_alive_while_it_writes_its_metrics(tmp_path, age, code) -> None:
    daemon_set = install_manifests(ClusterOptions("image", repair="label"))[-1]
    repair = daemon_set["spec"]["template"]["spec"]["containers"][1]
    path = repair["command"][repair["command"].index("--metrics-file") + 1]
    metrics = tmp_path / "metrics"
    if age is not None:
        metrics.touch()
        os.utime(metrics, (0, metrics.stat().st_mtime - age))
    probe = [word.replace(path, str(metrics)) for word in repair["livenessProbe"]["exec"]["command"]]
    assert subprocess.run(probe, capture_output=True, timeout=60).returncode == code


def test_the_init_container_has_only_the_privileges_for_writing_rules():
    (container,) = init_container("meshnet:1", [])["spec"]["initContainers"]
    security = container["securityContext"]
    assert security["capabilities"] == {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW"]}
    assert security["privileged"] is security["allowPrivilegeEscalation"] is False
    assert security["readOnlyRootFilesystem"]


def test_the_init_container_runs_as_root_whatever_the_pod_says():
    security = init_container("meshnet:1", [])["spec"]["initContainers"][0]["securityContext"]
    assert (security["runAsUser"], security["runAsGroup"], security["runAsNonRoot"]) == (0, 0, False)


def test_the_uninstaller_reaches_every_nodes_files_but_not_the_api():
    pod = uninstall_manifests(ClusterOptions("meshnet:1"))[0]["spec"]["template"]["spec"]
    (container,) = pod["initContainers"]
    assert pod["tolerations"] == [{"operator": "Exists"}]
    assert container["securityContext"] == {"privileged": True, "runAsUser": 0}
    assert container["resources"]["limits"], "a namespace with a quota requires them"
    assert pod["automountServiceAccountToken"] is False


def test_other_pods_do_not_inherit_the_agents_priority():
    objects = {item["kind"]: item for item in install_manifests(ClusterOptions("meshnet:1"))}
    assert objects["PriorityClass"]["globalDefault"] is False


def test_the_order_of_settings_causes_no_rollout():
    assert agent_pod(interception={"dns": {}, "inbound": {}}) == agent_pod(interception={"inbound": {}, "dns": {}})
