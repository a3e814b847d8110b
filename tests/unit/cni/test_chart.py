"""The Helm chart installs exactly what `meshnet cni manifests` prints."""

import hashlib
import json
import re
from pathlib import Path
from unittest.mock import ANY

import pytest
import yaml

from meshnet import __version__
from meshnet.cli.commands.cni import IMAGE
from meshnet.cni.agent.repair import ALL_POLICIES
from meshnet.cni.install.manifests import ClusterOptions, install_manifests
from meshnet.cni.install.paths import PROFILES
from meshnet.cni.install.pod_values import parse_pod_values
from meshnet.cni.plugin.config import BACKENDS, LOG_LEVELS
from meshnet.core.model.errors import UsageError
from tests.running import run_command
from tests.unit.cli.invocation import make_cli_runner

CHART = Path(__file__).resolve().parents[3] / "scripts/chart"
INTERCEPTION = {
    "profile": "meshnet",
    "sidecar": {"uids": [4294967294], "gids": [], "mark": None},
    "inbound": {"excludePorts": [22, "80-90"], "ports": "*"},
    "dropInvalid": True,
}


def render(values, namespace="kube-system"):
    argv = ("helm", "template", "any-name", CHART, "--namespace", namespace, "--values", "-")
    return run_command(argv, input=json.dumps(values))


def assert_equal(values, options):
    result = render(values, options.namespace)
    assert result.returncode == 0, result.stderr
    objects = [item for item in yaml.safe_load_all(result.stdout) if item]
    assert sorted(objects, key=identity) == sorted(install_manifests(options), key=identity)


def identity(item):
    return item["kind"], item["metadata"]["name"]


@pytest.mark.needs("helm")
def test_the_defaults_are_equal():
    assert_equal({}, ClusterOptions(IMAGE))


@pytest.mark.needs("helm")
@pytest.mark.parametrize("repair", ["", "none", *ALL_POLICIES])
@pytest.mark.parametrize("taint", ["", "node.example.com/no-mesh"])
@pytest.mark.parametrize("profile", sorted(PROFILES))
def test_every_option_has_the_same_effect(profile, taint, repair):
    values = {"image": 'odd: "name" #1', "profile": profile, "taint": taint, "repair": repair, "surge": False}
    values |= {"interception": INTERCEPTION, "excludeNamespaces": ["a", "1"], "logLevel": "warn", "backend": "nftables"}
    options = ClusterOptions(
        values["image"], "007", PROFILES[profile], INTERCEPTION, ("a", "1"), "warn", "nftables", taint, repair, False
    )
    assert_equal(values, options)


@pytest.mark.needs("helm")
@pytest.mark.parametrize("networks", ["/srv/net d", "/etc/cni/net.d"])
@pytest.mark.parametrize("profile", ["standard", "gke", "k3s", "openshift"])
def test_the_nodes_directories_have_the_same_effect(capsys, profile, networks):
    flags = ("--namespace=mesh", f"--profile={profile}", "--binaries=/usr/lib/cni", f"--networks={networks}")
    _, out, _ = make_cli_runner(capsys)("cni", "manifests", *flags)
    result = render({"profile": profile, "binaries": "/usr/lib/cni", "networks": networks}, "mesh")
    printed, rendered = (sorted(filter(None, yaml.safe_load_all(text)), key=identity) for text in (out, result.stdout))
    assert printed == rendered, result.stderr
    assert "path: /usr/lib/cni" in out and f"path: {networks}" in out and "/opt/cni" not in out


POD_VALUES = """\
imagePullSecrets: [{name: one}, two]
imagePullPolicy: Always
resources: {limits: {cpu: 0.5, memory: 1Gi}}
repairResources: {requests: {cpu: 1}}
nodeSelector: {mesh: "true"}
affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {}}]}}
tolerations: [{key: a, operator: Exists, tolerationSeconds: 5}]
podLabels: {team: "007", app.kubernetes.io/name: other}
podAnnotations: {note: "a: {{ b }}\\n# c"}
priorityClassName: system-node-critical
"""


@pytest.mark.needs("helm")
def test_the_command_takes_the_chart_s_values_for_pods(capsys, tmp_path):
    (tmp_path / "values.yaml").write_text(POD_VALUES)
    arguments = ("cni", "manifests", "--repair=report", "--values", str(tmp_path / "values.yaml"))
    _, out, err = make_cli_runner(capsys)(*arguments)
    result = render(yaml.safe_load(POD_VALUES) | {"repair": "report"})
    printed, rendered = (sorted(filter(None, yaml.safe_load_all(text)), key=identity) for text in (out, result.stdout))
    assert printed == rendered, err + result.stderr
    (template,) = [item["spec"]["template"] for item in printed if item["kind"] == "DaemonSet"]
    assert template["metadata"]["labels"] == {"team": "007", "app.kubernetes.io/name": "meshnet-cni"}
    assert template["spec"]["containers"][0]["resources"] == yaml.safe_load(POD_VALUES)["resources"]
    _, out, _ = make_cli_runner(capsys)(*arguments, "--uninstall", "--image-pull-secret=three")
    secrets = yaml.safe_load(out)["spec"]["template"]["spec"]["imagePullSecrets"]
    assert secrets == [{"name": "one"}, {"name": "two"}, {"name": "three"}]


@pytest.mark.parametrize("text", ["resource: {}", "podLabels: {a: 1}", "imagePullSecrets: a", "resources: {cpu: 1}"])
def test_the_command_names_a_wrong_value(capsys, tmp_path, text):
    (tmp_path / "values.yaml").write_text(text)
    code, out, err = make_cli_runner(capsys)("cni", "manifests", "--values", str(tmp_path / "values.yaml"))
    assert (code, out) == (2, "") and text.partition(":")[0] in err


@pytest.mark.needs("helm")
@pytest.mark.parametrize("values", [{"profile": "gek"}, {"repiar": "apply"}, {"excludeNamespaces": "a"}], ids=str)
def test_a_wrong_value_is_named(values):
    result = render(values)
    assert result.returncode and next(iter(values)) in result.stderr


def test_the_version_and_the_choices_are_the_package_s():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__
    properties = json.loads((CHART / "values.schema.json").read_text())["properties"]
    choices = {name: set(rule["enum"]) for name, rule in properties.items() if "enum" in rule}
    expected = {"profile": PROFILES, "logLevel": LOG_LEVELS, "backend": BACKENDS, "repair": ("", "none", *ALL_POLICIES)}
    assert choices == {name: set(values) for name, values in expected.items()}
    assert len(yaml.safe_load((CHART / "values.yaml").read_text())) == len(ClusterOptions.__match_args__) + 1


def test_the_fixed_parts_of_the_agents_pod_are_equal_even_without_helm():
    def with_wildcards(value):
        if isinstance(value, dict):
            return {key: with_wildcards(item) for key, item in value.items()}
        if isinstance(value, list):
            return [with_wildcards(item) for item in value]
        return ANY if "COMPUTED" in str(value) else value

    template = (CHART / "templates/daemonset.yaml").read_text()
    without_directives = re.sub(r"(?ms)^ *\{\{.*?\}\}", "", template)
    chart = yaml.safe_load(re.sub(r"(?s)\{\{.*?\}\}", "COMPUTED", without_directives))
    options = ClusterOptions(IMAGE, repair="apply", affinity={"nodeAffinity": {}}, image_pull_secrets=("a",))
    assert install_manifests(options)[-1]["spec"] == with_wildcards(chart["spec"])


def test_values_become_options():
    text = "imagePullSecrets: [{name: a}, b]\nresources: {requests: {cpu: 1}, limits: {}}\naffinity: null"
    expected = {"image_pull_secrets": ("a", "b"), "resources": {"requests": {"cpu": 1}, "limits": {}}}
    assert parse_pod_values(text, "values.yaml") == expected


def test_all_wrong_values_are_reported_together():
    with pytest.raises(UsageError) as caught:
        parse_pod_values("imagePullSecrets: [{nam: a}]\nresources: {cpu: {}}\npodLabels: {a: 1}\nx: 1", "values.yaml")
    assert len(caught.value.problems) == 4


def test_the_settings_get_the_same_digest_as_from_helm():
    """Otherwise, a move between the chart and the manifests would replace every agent."""
    *_, settings, daemon_set = install_manifests(ClusterOptions(IMAGE))
    text = settings["data"]["entry.json"]
    assert text.startswith('{\n  "backend": '), "the layout of toPrettyJson"
    (length,) = re.findall(r"sha256sum \| trunc (\d+)", (CHART / "templates/daemonset.yaml").read_text())
    annotations = daemon_set["spec"]["template"]["metadata"]["annotations"]
    assert annotations["cni.meshnet/settings"] == hashlib.sha256(text.encode()).hexdigest()[: int(length)]
