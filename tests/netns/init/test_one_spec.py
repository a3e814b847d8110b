"""One spec file, unchanged, in apply, the init container, the plugin, the sidecar, verify, the lab and the fixtures."""

import json
import os
import signal

import pytest
import yaml

import meshnet
from meshnet.cni.install.node import parse_entry
from meshnet.lab.loading.loader import parse_scenario
from meshnet.lab.runs.record import measure
from meshnet.testing import Pod, from_client, from_pod
from tests.cni.runner import call
from tests.netns.rigging.commands import MESHNET, MESHNET_INIT
from tests.own_specs import draw_spec
from tests.running import background, output_of, run_command
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

SEED = os.environ.get("MESHNET_TEST_SEED", "1")
DRAWS = [pytest.param(number, marks=[pytest.mark.long] * (number >= 2)) for number in range(30)]
INIT_FLAGS = {
    "iptables-nft": "--force-iptables-binary=nft",
    "iptables-legacy": "--force-iptables-binary=legacy",
    "nftables": "--native-nftables",
}


@pytest.fixture
def drawn(number):
    return draw_spec(f"{SEED}/{number}")


@pytest.fixture
def backend(number):
    return list(INIT_FLAGS)[number % len(INIT_FLAGS)]


@pytest.fixture
def file(drawn, tmp_path):
    print(drawn.text)
    path = tmp_path / "pod.yaml"
    path.write_text(drawn.text)
    return path


def path_of(pod):
    return f"/proc/{os.getpid()}/fd/{pod.namespace.fd}"


def kernel_state(pod, backend):
    """Return a pod's rules and routes as the system's own tools list them, without counters and dates."""
    rules = "nft -s list ruleset" if backend == "nftables" else f"{backend}-save; ip6{backend[2:]}-save"
    script = (
        f"{rules}; for f in -4 -6; do ip $f rule; ip $f route show table all proto 109; done; ip -br address show lo"
    )
    lines = output_of(["sh", "-ec", script], namespace=pod.namespace).splitlines()
    return [line for line in lines if not line.startswith(("#", ":"))]


def load_with_apply(pod, file, backend):
    meshnet.apply(file, netns=path_of(pod), backend=backend)


def load_with_init(pod, file, backend):
    output_of([*MESHNET_INIT, "--spec", str(file), INIT_FLAGS[backend]], namespace=pod.namespace)


def load_with_container(pod, file, backend):
    fragment = yaml.safe_load(output_of([*MESHNET, "init-container", "--spec", str(file), "--", INIT_FLAGS[backend]]))
    (container,) = fragment["spec"]["initContainers"]
    variables = {entry["name"]: entry["value"] for entry in container["env"]}
    output_of([*MESHNET_INIT, *container["command"][1:]], namespace=pod.namespace, env=os.environ | variables)


def load_with_plugin(pod, file, backend):
    config = parse_entry(file.read_text(), str(file)) | {
        "cniVersion": "1.0.0",
        "name": "net",
        "type": "meshnet-cni",
        "backend": backend,
        "stateDir": str(file.parent / "state"),
        "logFile": str(file.parent / "log"),
        "prevResult": {"cniVersion": "1.0.0", "ips": [], "interfaces": []},
    }
    call("ADD", "meshnet-cni", config, "web", path_of(pod), node=pod.client)


@pytest.mark.parametrize("number", DRAWS)
def test_every_program_loads_the_same_rules(file, backend):
    with Pod() as pod:
        load_with_apply(pod, file, backend)
        expected = kernel_state(pod, backend)
        report = meshnet.verify(file, netns=path_of(pod))
        meshnet.remove(netns=path_of(pod))
    assert report.ok, str(report)
    assert "meshnet:" in "".join(expected)
    for load in (load_with_init, load_with_container, load_with_plugin):
        with Pod() as pod:
            load(pod, file, backend)
            assert kernel_state(pod, backend) == expected, load.__name__


@pytest.mark.parametrize(
    "tool", [pytest.param(tool, marks=[pytest.mark.long] * (tool != "nftables")) for tool in INIT_FLAGS]
)
def test_the_rules_read_back_with_any_mask(tool):
    """nft lists a match differently if its mask is a prefix, a whole byte or a single bit."""
    with Pod(tool) as pod:
        for mask in (0xFFFF0000, 0xC0000000, 0x80000000, 0xFF00, 0xFF, 0x80000001, 0xFFFFFFFF, 1):
            lowest_bit = mask & -mask
            spec = {"apiVersion": "meshnet/v1", "kind": "Interception", "marks": {"inbound": mask, "mask": mask}}
            if lowest_bit == mask:
                spec["inbound"] = {"mode": "redirect"}
            else:
                spec["marks"]["outbound"] = lowest_bit
            pod.apply(spec)
            for source in (spec, None):  # without a spec, diff recovers one from the rules
                changes = meshnet.diff(source, netns=path_of(pod))
                assert not changes, f"{mask:#x}: {changes}"


@pytest.mark.needs("envoy")
@pytest.mark.parametrize("number", DRAWS)
def test_the_spec_and_its_compiled_rules_run_in_the_lab(drawn, file, backend):
    variants = [
        {"name": "file", "spec": file.name},
        {
            "name": "rules",
            "rules": str(meshnet.compile(file, backend=backend, verbose=True)),
            "sidecar": {"kind": "embedded"},
        },
    ]
    text = json.dumps({"steps": drawn.steps, "backends": [backend], "variants": variants})
    runs = parse_scenario(text, str(file.parent / "test.yaml")).runs
    assert {run.variant.name for run in runs} == {"file", "rules"}
    for run in runs:
        record = measure(run)
        assert record["measured"] == run.expected, (run.name, record["error"])
        assert run.expected["web"].startswith(record["predicted"]["web"]), run.name


@pytest.mark.parametrize("number", DRAWS)
def test_the_fixtures_follow_the_spec(drawn, file, backend):
    web, metrics, database, api = drawn.steps
    with Pod(backend) as pod:
        pod.apply(file)
        pod.start_application()
        pod.start_application(metrics["port"])
        pod.start_sidecar("embedded")
        pod.assert_app_sees(web["expect"])
        pod.assert_captured(from_client())
        pod.assert_direct(from_client(metrics["port"]))
        pod.assert_direct(from_pod(database["target"], database["port"]))
        result = pod.call(from_pod(api["target"], api["port"]))
        assert (result.answered_by, result.app_sees) == ("outbound-proxy", pod.addresses["pod"][4])


@pytest.mark.parametrize("load", [load_with_apply, load_with_init])
def test_the_sidecar_takes_the_applied_spec(load, tmp_path):
    file = tmp_path / "pod.yaml"
    log = tmp_path / "log"
    text = "apiVersion: meshnet/v1\nkind: Interception\nmarks: {inbound: 4, outbound: 8, mask: 12}\ninbound: {port: %d}"
    with Pod() as pod:
        command = [*MESHNET, "sidecar", "--netns", path_of(pod)]
        refusal = run_command(command)
        assert refusal.returncode == 2 and "missing argument SPEC" in refusal.stderr
        file.write_text(text % 4143)
        load(pod, file, "nftables")
        pod.start_application()
        with background(command, log=log, stop=signal.SIGINT) as sidecar:
            wait_until(lambda: "ready" in log.read_text(), explain=log.read_text)
            pod.assert_app_sees("client")
            file.write_text(text % 4144)
            load(pod, file, "nftables")
            sidecar.send_signal(signal.SIGHUP)
            wait_until(lambda: "reloaded" in log.read_text(), explain=log.read_text)
            pod.assert_app_sees("client")
        meshnet.remove(netns=path_of(pod))
