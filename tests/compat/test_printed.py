"""Today's code honours the snapshots, injected manifests, units and chart values of each release that had them."""

import json
import re
import shlex

import pytest
import yaml

import meshnet
from tests.compat.bench import HERE
from tests.compat.printed import INJECTIONS, chart_choices, chart_settings, snapshot_answers
from tests.compat.recordings import recordings
from tests.compat.stored import dump

CHECKOUT = HERE.parents[1]


def pod_template(manifest):
    return next(yaml.safe_load_all(manifest))["spec"]["template"]


@recordings("snapshots")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["without proxy", "with proxy"])
def test_a_snapshot_gives_the_same_answers(bench, recorded, name):
    (bench.folder / "snapshot.json").write_text(recorded[name]["text"])
    assert snapshot_answers(bench, "snapshot.json") == recorded[name]["answers"]


@recordings("injections")
@pytest.mark.slow
@pytest.mark.parametrize("name", INJECTIONS)
def test_an_injection_is_removed_and_replaced(bench, recorded, name):
    assert bench.output("meshnet inject - --remove", recorded[name]) == (bench.folder / "web.yaml").read_text()
    replaced = bench.output(f"meshnet inject - {INJECTIONS[name]}", recorded[name])
    assert pod_template(replaced) == pod_template(bench.output(f"meshnet inject web.yaml {INJECTIONS[name]}"))


@pytest.mark.slow
@recordings("injections")
def test_injected_containers_work_with_a_new_image(root_bench, recorded):
    pod = pod_template(recorded["embedded"])
    (root_bench.folder / "spec.json").write_text(pod["metadata"]["annotations"]["meshnet/init-spec"])
    *inits, proxy = (shlex.join(one["command"]).replace("/etc/meshnet/", "") for one in pod["spec"]["initContainers"])
    for init in inits:
        root_bench.output(init, inside=root_bench.pod)
    with root_bench.web_server(root_bench.pod, "10.77.0.2"), root_bench.background(proxy, root_bench.pod) as process:
        assert "ready\n" in process.stdout, process.stderr.read()
        assert not meshnet.diff(root_bench.folder / "spec.yaml", netns=root_bench.pod)
        assert root_bench.fetch("10.77.0.2", root_bench.client).returncode == 0


@pytest.mark.slow
@recordings("injections")
def test_the_plugin_loads_the_spec_of_an_annotation(root_bench, recorded):
    annotations = pod_template(recorded["cni"])["metadata"]["annotations"]
    entry = root_bench.write_entry(runtimeConfig={"io.kubernetes.cri.pod-annotations": annotations})
    result = root_bench.plugin("ADD", entry)
    assert result.returncode == 0, result.stdout
    spec = yaml.safe_load((root_bench.folder / "spec.yaml").read_text())
    if port := json.loads(annotations["meshnet/spec"])["inbound"].get("validationPort"):  # inject adds it since 0.4.0
        spec["inbound"]["validationPort"] = port
    (root_bench.folder / "spec.yaml").write_text(json.dumps(spec))
    assert not meshnet.diff(root_bench.folder / "spec.yaml", netns=root_bench.pod)


@pytest.mark.slow
@recordings("units")
@pytest.mark.parametrize(("name", "spec"), [("pod", "spec.yaml"), ("backend", "backend.yaml")])
def test_a_unit_starts_reloads_and_stops(root_bench, recorded, name, spec):
    unit = re.sub("PYTHON3?", "python", recorded[name]).replace("FOLDER", str(root_bench.folder))
    commands = dict(re.findall(r"(?m)^Exec(\w+)=-?(.*)", unit))
    pod = root_bench.pod
    with root_bench.background(commands["Start"], pod, PYTHONUNBUFFERED="1") as process:
        assert process.stdout.readline(), process.stderr.read()
        assert not meshnet.diff(root_bench.folder / spec, netns=pod)
    assert meshnet.remove(netns=pod)
    root_bench.output(commands["Reload"], inside=pod)
    assert not meshnet.diff(root_bench.folder / spec, netns=pod)
    root_bench.output(commands["Stop"], inside=pod)
    assert dump(root_bench, pod, "nftables") == ""


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"])
def test_the_unit_for_a_folder_starts_and_reloads(root_bench, release):
    unit = json.loads((HERE / f"releases/{release}/units.json").read_text())["folder"]
    commands = dict(re.findall(r"(?m)^Exec(\w+)=PYTHON3?(.*)", unit.replace("FOLDER", str(root_bench.folder))))
    (root_bench.folder / "specs").mkdir()
    (root_bench.folder / "user.yaml").rename(root_bench.folder / "specs/user.yaml")
    with root_bench.background(f"python {commands['Start']}", root_bench.pod) as process:
        assert any("applied" in line for line in process.stderr)
        (root_bench.folder / "tunnel.yaml").rename(root_bench.folder / "specs/tunnel.yaml")
        root_bench.output(f"python {commands['Reload']}", inside=root_bench.pod)
    status = meshnet.status(netns=root_bench.pod)
    assert status.ok and [spec.name for spec in status.specs] == ["tunnel", "user"]


@recordings("chart")
def test_the_chart_keeps_its_defaults_and_choices(recorded):
    assert yaml.safe_load((CHECKOUT / "scripts/chart/values.yaml").read_text()).items() >= recorded["defaults"].items()
    choices = chart_choices(CHECKOUT)
    for name, values in recorded["choices"].items():
        assert set(choices[name]) >= set(values)


@pytest.mark.needs("helm")
@recordings("chart")
def test_chart_values_have_the_same_effect(bench, recorded):
    settings, old = chart_settings(bench, CHECKOUT, "values.yaml"), recorded["settings"]
    assert settings["entry"].items() >= old["entry"].items()
    assert (settings["selector"], settings["rollout"]) == (old["selector"], old["rollout"])
    for container, words in old["commands"].items():
        assert [word for word in settings["commands"][container] if word in words] == words
