"""Every program reads a pod's spec file alike."""

import json
from pathlib import Path

import pytest
import yaml

import meshnet
from meshnet.api.pod_spec import pod_spec
from meshnet.cni.install.node import parse_entry, parse_spec_fields
from meshnet.core.model.facts import Facts
from meshnet.core.spec.load import load_data, load_text
from meshnet.init import main as init
from meshnet.lab.loading.loader import parse_scenario
from tests.unit.cli.invocation import HEAD

GOOD = f"{HEAD}# costs $(PRICE)\ndns: {{capture: off}}\nmarks: {{inbound: 0x10}}\ninbound:\n  ports: [8080]\nsidecar:\n"
STEPS = "steps: [{name: web, expect: client}]\n"


@pytest.fixture(autouse=True)
def _in_folder_with_spec(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(init, "_read_facts", lambda _: Facts())
    monkeypatch.setattr(init, "missing_capabilities", lambda names: names)
    Path("pod.yaml").write_text(GOOD)


@pytest.fixture
def run_init(capsys):
    return lambda *flags, **variables: (init.main(flags, variables), *capsys.readouterr())


def indented(text):
    return "".join(f"  {line}\n" for line in text.splitlines())


def test_the_file_means_the_same_everywhere(run_cli, run_init):
    fragment = yaml.safe_load(run_cli("init-container", "--spec", "pod.yaml")[1])
    assert "$$(PRICE)" in fragment["spec"]["initContainers"][0]["env"][0]["value"]
    readings = [
        load_text(run_init("--spec", "pod.yaml", "--print-spec")[1], "output"),
        load_text(run_init("--print-spec", MESHNET_SPEC=GOOD)[1], "output"),
        pod_spec(fragment, "manifest"),
        load_data(json.loads(json.dumps(parse_spec_fields(GOOD, "pod.yaml"))), "interception"),
        load_data(parse_entry(GOOD, "pod.yaml")["interception"], "interception"),
    ]
    for entry in ("../pod.yaml", f"\n{indented(GOOD)}", f"|\n{indented(GOOD)}"):
        Path("tests").mkdir(exist_ok=True)
        readings.append(parse_scenario(f"{STEPS}spec: {entry}", "tests/web.yaml").variants[0].spec)
    assert set(readings) == {meshnet.load("pod.yaml")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake", ["inbound: {ports: [010]}", "outbound: {port: 15006}", "inbond: {}", "dropInvalid: yes"]
)
def test_a_mistake_gets_the_same_error_everywhere(mistake, run_cli, run_init):
    Path("pod.yaml").write_text(HEAD + mistake)
    Path("web.yaml").write_text(f"{STEPS}spec: pod.yaml")
    with pytest.raises(meshnet.SpecError, match=r"^pod\.yaml:3: ") as caught:
        meshnet.load("pod.yaml")
    (problem,) = caught.value.problems
    commands = ("init-container --spec", "cni manifests --interception", "cni install -n --entry", "sidecar", "envoy")
    results = [run_cli(*command.split(), "pod.yaml") for command in commands]
    results += [run_cli("lab", "run", "web.yaml"), run_init("--spec", "pod.yaml", "--dry-run")]
    for code, out, err in results:
        assert (code, out) == (2, "") and problem in " ".join(err.split())
    for style in ("", "|"):
        with pytest.raises(meshnet.SpecError) as caught:
            parse_scenario(f"{STEPS}spec: {style}\n{indented(HEAD + mistake)}", "web.yaml")
        assert list(caught.value.problems) == [problem.replace("pod.yaml:3", "web.yaml:5")]


def test_a_released_scenario_with_conflicting_fields_still_opens():
    (variant,) = parse_scenario(f"{STEPS}spec: {{inbound: {{connectTo: loopback}}}}", "web.yaml").variants
    assert (variant.spec.inbound.connect_to, variant.spec.inbound.ports) == ("loopback", "*")


@pytest.mark.parametrize("flag", ["-b=80", "--profile=meshnet", "--dual-stack"])
def test_flags_for_rules_are_refused_beside_a_spec(flag, run_cli, run_init):
    for code, _, err in (
        run_init("-n", "--spec=pod.yaml", flag),
        run_cli("init-container", "--spec=pod.yaml", "--", flag),
    ):
        assert code == 2 and "cannot be combined with --spec" in " ".join(err.split())


@pytest.mark.parametrize(
    ("flags", "variables", "port"),
    [
        (["-b", "81"], {"MESHNET_SPEC": "["}, 81),
        ([], {"MESHNET_SPEC": GOOD, "ISTIO_INBOUND_PORTS": "81"}, 81),
        (["--spec", "pod.yaml"], {"MESHNET_SPEC": "[", "ISTIO_INBOUND_PORTS": "81"}, 8080),
    ],
)
def test_an_overridden_variable_gets_a_warning(flags, variables, port, run_init):
    _, out, err = run_init("--print-spec", *flags, **variables)
    assert yaml.safe_load(out)["inbound"]["ports"] == [port]
    assert "is ignored, because" in err


@pytest.mark.parametrize("text", ["", GOOD, f"{HEAD}inbound: {{mode: none}}\noutbound: {{mode: none}}"])
def test_init_warns_if_it_intercepts_nothing(text, run_init):
    code, _, err = run_init("--dry-run", MESHNET_SPEC=text)
    assert (code, "warning: nothing is intercepted" in err) == (0, text != GOOD)


@pytest.mark.parametrize(
    "settings",
    [{"args": ["--spec", "pod.yaml"]}, {"env": [{"name": "MESHNET_SPEC", "valueFrom": {"configMapKeyRef": {}}}]}],
)
def test_a_spec_outside_the_manifest_is_neither_read_nor_guessed(settings):
    container = {"name": "meshnet-init", "command": ["meshnet-init"], **settings}
    with pytest.raises(meshnet.SpecError, match="not in the manifest"):
        pod_spec({"spec": {"initContainers": [container]}}, "manifest")
