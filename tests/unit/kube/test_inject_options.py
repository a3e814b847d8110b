"""The options of inject: what each does, where it may come from, and what a second run keeps."""

import json
import re
import shlex
from pathlib import Path

import pytest
import yaml

from meshnet.cli.commands.sidecar import sidecar
from meshnet.cli.pod import parse_arguments
from meshnet.core.spec.load import load_data, load_text
from meshnet.kube.inject.options import LIMITS, NAMES
from tests.compat.printed import INJECTIONS
from tests.unit.cli.invocation import HEAD
from tests.unit.kube.injecting import RESTRICTED, pod_specs, service, workload
from tests.unit.kube.injecting import run as run

RELEASED = json.loads((Path(__file__).parents[2] / "compat/releases/0.2.0/injections.json").read_text())
GATEWAY = "inbound: {mode: tproxy}\noutbound: {mode: tproxy}\ninterfaces: {guest: [tap0]}"
BALANCER = ("--proxy-protocol", "10.0.0.0/24")
INGRESS = ("--forwarded-for", "10.0.1.0/24")
UDP_PORT = {"containerPort": 53, "protocol": "UDP"}
FIXED = {"limits": {"cpu": "1", "memory": "1Gi"}}


def app(annotations=None, pod=None, **container):
    spec = {"containers": [{"name": "app", "image": "web:1", **container}], **(pod or {})}
    return workload(pod={"metadata": {"labels": {"app": "web"}, "annotations": annotations or {}}, "spec": spec})


@pytest.fixture
def inject(run):
    def inject(manifest, *arguments, spec=None, warning=""):
        code, out, err = run(manifest, *arguments, spec=spec)
        assert code == 0, err
        assert warning is None or (warning in err and bool(warning) == bool(err)), err
        return yaml.safe_load(out)

    return inject


def added(manifest):
    return {container["name"]: container for container in pod_specs(manifest)[0]["initContainers"]}


def spec_of(manifest):
    annotations = manifest["spec"]["template"]["metadata"]["annotations"]
    return load_text(annotations.get("meshnet/spec") or annotations["meshnet/init-spec"], "")


def test_proxy_protocol_trusts_the_balancers_and_leaves_outbound_alone(inject):
    spec = spec_of(inject(app(), "--image=m", *BALANCER, "--proxy-protocol=10.1.0.7,fd00::/64"))
    assert [str(cidr) for cidr in spec.inbound.trusted_peers] == ["10.0.0.0/24", "10.1.0.7/32", "fd00::/64"]
    assert spec.inbound.client_address == "proxy-protocol" and spec.inbound.excludes_node and not spec.outbound.active
    assert spec_of(inject(app(), "--image=m", *BALANCER, "--no-inbound-only")).outbound.active


def test_forwarded_for_trusts_the_ingress_and_is_kept_replaced_or_reset(inject):
    injected = inject(app(), "--image=m", *INGRESS, "--forwarded-for=fd00::/64")
    spec = spec_of(injected)
    assert [str(cidr) for cidr in spec.inbound.trusted_peers] == ["10.0.1.0/24", "fd00::/64"]
    assert spec.inbound.client_address == "x-forwarded-for" and not spec.outbound.active
    assert inject(injected) == injected
    assert inject(injected, *BALANCER) == inject(app(), "--image=m", *BALANCER)
    assert inject(inject(injected, *BALANCER), *INGRESS) == inject(app(), "--image=m", *INGRESS)
    assert inject(injected, "--reset=forwarded-for") == inject(app(), "--image=m")


@pytest.mark.parametrize(
    ("flags", "message"),
    [((*INGRESS, *BALANCER), "cannot be combined"), (("--forwarded-for=0.0.0.0/0",), "spoof")],
)
def test_forwarded_for_refuses_a_second_header_and_trusting_everyone(run, flags, message):
    code, _, err = run(app(), "--image=m", *flags)
    assert code == 2 and message in err


def test_inbound_only_neither_rejects_nor_captures_dns(inject):
    fields = "inbound: {ports: [80]}\noutbound: {cidrs: [10.0.0.0/8], otherwise: reject}\ndns: {capture: all}"
    spec = spec_of(inject(app(), "--image=m", "--inbound-only", spec=fields))
    assert spec == load_data({"inbound": {"ports": [80]}, "outbound": {"mode": "none"}}, "")


@pytest.mark.parametrize(
    ("container", "is_excluded"),
    [
        ({"readinessProbe": {"httpGet": {"port": "web"}}, "ports": [{"name": "web", "containerPort": 80}]}, True),
        ({"lifecycle": {"preStop": {"httpGet": {"port": 80}}}}, True),
        ({"livenessProbe": {"grpc": {"port": 81}}}, False),
    ],
)
def test_probes_bypass_a_proxy_that_expects_a_header(inject, container, is_excluded):
    spec = spec_of(inject(app(**container), "--image=m", *BALANCER, spec="inbound: {ports: [80]}"))
    assert spec.inbound.excludes_node == is_excluded


def test_an_intercepted_liveness_probe_gets_a_warning(inject):
    inject(app(), "--image=m", spec="inbound: {excludePorts: [22]}", warning="add 15021")


@pytest.mark.parametrize("flags", ["", "--cni", "--envoy=e", "--envoy=e --cni"])
def test_a_proxy_that_is_still_starting_is_not_probed_for_liveness(inject, flags):
    proxy = added(inject(app(), "--image=m", *flags.split()))["meshnet-proxy"]
    assert "lifecycle" in proxy or "startupProbe" in proxy or proxy["livenessProbe"]["initialDelaySeconds"] >= 30


@pytest.mark.parametrize("flags", ["", "--cni", "--envoy=e --cni"])
def test_a_startup_probe_holds_the_application_back_if_no_init_container_does(inject, flags):
    containers = added(inject(app(), "--image=m", *flags.split()))
    assert list(containers) == ["meshnet-proxy"] and "startupProbe" in containers["meshnet-proxy"]


def test_envoy_does_not_expect_a_header_from_its_own_probe(inject):
    spec = spec_of(inject(app(), "--image=m", "--envoy=e", *BALANCER, spec="inbound: {excludePorts: [22]}"))
    assert [ports.first for ports in spec.inbound.exclude_ports] == [22, 15021]


@pytest.mark.parametrize(
    ("manifest", "flags", "requests", "limits"),
    [
        (app(), "", None, None),
        (app(resources={"requests": {"cpu": 0}}), "", None, None),
        (app(resources={"requests": {"cpu": 0.1}}), "", "10m 64Mi", "256Mi"),
        (app(resources=FIXED | {"requests": {"cpu": "100m"}}), "", "10m 64Mi", "500m 256Mi"),
        (app(resources=FIXED), "", "250m 256Mi", "250m 256Mi"),
        (app(resources=FIXED | {"requests": {"cpu": "1000m", "memory": 1 << 30}}), "", "250m 256Mi", "250m 256Mi"),
        (app(resources=FIXED), "--cpu-request=50m --memory-limit=1e8", "50m 1e8", "50m 1e8"),
        (app(resources=FIXED, pod={"initContainers": [{"name": "a"}]}), "--inbound-only", "10m 64Mi", "256Mi"),
        (app(pod={"resources": FIXED}, resources={"requests": {"cpu": 1}}), "", None, None),
        (app(resources={"limits": {"cpu": 1}}), "--cpu-request=2 --memory-limit=50Mi", "2 50Mi", "2 50Mi"),
        (app(resources={"limits": {"cpu": 1}}), "--cpu-limit=none", "10m 64Mi", "256Mi"),
        (app({"meshnet/cpu-limit": "2"}, resources=FIXED), "--cpu-limit=3", "2 256Mi", "2 256Mi"),
    ],
)
def test_resources_follow_the_pod(inject, manifest, flags, requests, limits):
    for container in list(added(inject(manifest, "--image=m", *flags.split())).values())[:1]:
        amounts = {key: " ".join(values.values()) for key, values in container.get("resources", {}).items()}
        assert (amounts.get("requests"), amounts.get("limits")) == (requests, limits)


def test_limits_reach_the_proxy_s_command_line(inject):
    manifest = app({"meshnet/max-connections": "70"})
    manifest["metadata"]["annotations"] = {"meshnet/max-connections": "80", "meshnet/drain-timeout": "0.5"}
    command = added(inject(manifest, "--image=m", "--max-connections=90", "--idle-timeout=60"))["meshnet-proxy"][
        "command"
    ]
    options = sidecar.make_context("sidecar", command[4:]).params
    assert (options["max_connections"], options["drain_seconds"], options["idle_seconds"]) == (70, 0.5, 60)


def test_meshnet_pod_reads_every_limit_as_the_sidecar_command_does(inject):
    flags = [f"--{name}={number}" for number, name in enumerate(LIMITS, 5)]
    arguments = added(inject(app(), "--image=m", *flags, warning="no effect"))["meshnet-proxy"]["command"][4:]
    _, _, settings = parse_arguments(["sidecar", *arguments])
    assert len(settings) > len(LIMITS) and settings.items() <= sidecar.make_context("sidecar", arguments).params.items()


def test_a_removed_annotation_is_not_kept(inject):
    injected = inject(app({"meshnet/max-connections": "70", "a": "b"}), "--image=m", "--max-connections=90")
    del injected["spec"]["template"]["metadata"]["annotations"]["meshnet/max-connections"]
    assert "--max-connections=90" in added(inject(injected))["meshnet-proxy"]["command"]


@pytest.mark.parametrize("key", ["annotations", "labels"])
def test_opting_out_also_removes_an_injection(inject, key):
    injected, plain = inject(app(), "--image=m"), app()
    injected["metadata"][key] = plain["metadata"][key] = {"meshnet/inject": "false"}
    assert inject(injected, warning="opted out") == inject(plain, "--image=m", warning="opted out") == plain


SETTINGS = {
    "spec": "",
    "envoy": "--envoy=e",
    "http": "--http=81 --http=80",
    "http2": "--http2=82",
    "tcp": "--tcp=22",
    "bind-to-lo": "--no-bind-to-lo",
    "cni": "--cni",
    "proxy-protocol": "--proxy-protocol=10.0.0.0/24",
    "inbound-only": "--inbound-only",
    "memory-limit": "--memory-limit=1Gi",
    "max-connections": "--max-connections=9",
}
SPEC = "inbound: {ports: [22, 80, 81, 82, 15021], excludePorts: []}\noutbound: {excludePorts: [5]}"


@pytest.mark.slow
@pytest.mark.parametrize("name", [*SETTINGS, "all"])
def test_each_option_is_kept_until_it_is_reset(inject, name):
    def fresh(*omitted):
        flags = " ".join(text for key, text in SETTINGS.items() if key not in omitted).split()
        manifest = app(readinessProbe={"httpGet": {"port": 80}})
        return inject(manifest, "--image=m", *flags, spec=None if "spec" in omitted else SPEC, warning=None)

    omitted = {"all": NAMES, "envoy": ("envoy", "http", "http2", "tcp", "bind-to-lo")}.get(name, (name,))
    assert inject(fresh(*omitted), warning=None) == fresh(*omitted)
    assert inject(fresh(), "--image=m", "--reset", name, warning=None) == fresh(*omitted)


def test_a_new_flag_replaces_only_its_own_option(inject):
    first = inject(app(), "--image=m", "--envoy=e", "--http=80", "--tcp=22", "--cni", *BALANCER)
    flags = ("--image=n", "--no-cni", "--http=22", "--proxy-protocol=10.9.0.0/16")
    assert inject(first, *flags) == inject(app(), "--envoy=e", *flags)


@pytest.mark.parametrize(("old", "new"), [("--http", "--http2"), ("--http2", "--http"), ("--http2", "--tcp")])
def test_a_port_moves_to_another_protocol(inject, old, new):
    first = inject(app(), "--image=m", "--envoy=e", f"{old}=80", "--http2=81")
    kept = ["--http2=81"] if new != "--http2" else []  # a flag replaces its earlier list
    assert inject(first, f"{new}=80") == inject(app(), "--image=m", "--envoy=e", f"{new}=80", *kept)


def test_a_new_image_leaves_a_restricted_pod_restricted(inject):
    first = inject(app(), "--image=m", "--cni", spec=RESTRICTED, warning="look local")
    assert inject(first, "--image=n", warning="look local") == json.loads(json.dumps(first).replace('"m"', '"n"'))


@pytest.mark.parametrize("name", INJECTIONS)
def test_the_options_of_0_2_0_are_kept(run, name):
    plain = run(RELEASED[name], "--remove")[1]
    fields = json.loads(
        [*next(yaml.safe_load_all(RELEASED[name]))["spec"]["template"]["metadata"]["annotations"].values()][1]
    )
    spec = yaml.safe_dump({key: value for key, value in fields.items() if key not in ("apiVersion", "kind")})
    flags = shlex.split(INJECTIONS[name].replace("--spec spec.yaml", "").replace("IMAGE", "new"))
    assert run(RELEASED[name], "--image=new")[:2] == (0, run(plain, *flags, spec=spec)[1])


def test_a_gateway_keeps_its_inbound_section_even_if_0_2_0_lost_it(inject):
    injected = inject(app(), "--image=m", spec=GATEWAY)
    assert spec_of(injected) == load_text(HEAD + GATEWAY, "") and spec_of(injected).inbound.active
    assert inject(json.dumps(injected).replace(r"\"inbound\":{},", "", 1)) == injected


@pytest.mark.parametrize(
    ("manifest", "flags", "warning"),
    [
        (app(pod={"initContainers": [{"name": "wait"}]}), (), "init container (wait)"),
        (app(pod={"initContainers": [{"name": "wait"}]}), BALANCER, ""),
        (app(pod={"initContainers": [{"name": "log", "restartPolicy": "Always"}]}), (), ""),
        (app(ports=[{"containerPort": 15021}]), BALANCER, "port 15021"),
        (app(ports=[{"containerPort": 15001}, {"containerPort": 15021, "protocol": "UDP"}]), INGRESS, ""),
        (app(ports=[{"containerPort": 53}, UDP_PORT]), BALANCER, "only on TCP, so on 53/UDP"),
        (app(ports=[{"containerPort": 9, "protocol": "SCTP"}]), BALANCER, "9/SCTP"),
        (app(ports=[UDP_PORT]), INGRESS, "no effect on 53/UDP"),
        (app(ports=[UDP_PORT]), (), ""),
        ({"kind": "List", "items": [app(), service(ports=[{"port": 53, "protocol": "UDP"}])]}, BALANCER, "53/UDP"),
        (app(), ("--cpu-limit=1",), "from BestEffort to Burstable"),
        (app(resources=FIXED), ("--cpu-request=1", "--cpu-limit=2"), "from Guaranteed to Burstable"),
        (app(pod={"resources": FIXED}), ("--cpu-limit=1",), "must fit in the pod's own"),
        (app({"meshnet/cpu-limits": "1"}), (), "did you mean meshnet/cpu-limit?"),
        (app(), ("--envoy=e", "--idle-timeout=9"), "no effect with Envoy"),
        ({"kind": "List", "items": [app(), service(type="LoadBalancer")]}, BALANCER, "may bypass the proxy"),
    ],
)
def test_warnings(inject, manifest, flags, warning):
    inject(manifest, "--image=m", *flags, warning=warning)


@pytest.mark.parametrize(
    ("annotations", "flags", "message"),
    [
        ({}, "--proxy-protocol=0.0.0.0/0", "trustedPeers"),
        ({}, "--proxy-protocol=", "--proxy-protocol"),
        ({}, "--cpu-limit=1cpu", "for --cpu-limit"),
        ({}, "--memory-limit=256m", "at least 40Mi"),
        ({}, "--cpu-request=2 --cpu-limit=1", "above the limit"),
        ({}, "--idle-timeout=nan", "number of seconds"),
        ({}, "--cni --no-cni", "cannot be used together"),
        ({}, "--cni --reset=cni", "cannot be combined"),
        ({}, "--no-bind-to-lo", "needs --envoy"),
        ({"meshnet/max-connections": "5 --log=/x"}, "", "Deployment web: invalid value"),
        ({"meshnet/inject": "never"}, "", "for meshnet/inject"),
        ({"meshnet/injected": '{"annotations": ["meshnet/spec"]}', "meshnet/spec": "{"}, "", "--reset spec"),
        ({"meshnet/injected": '{"options": {"new": 1}}'}, "--reset=spec", "--reset all"),
    ],
)
def test_bad_input_prints_no_manifest(run, annotations, flags, message):
    code, out, err = run(app(annotations), "--image=m", *flags.split())
    assert (code, out) == (2, "") and message in err


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("flags", "spec", "validation_port"),
    [
        ("", None, None),
        ("--proxy-protocol=10.0.0.0/8", None, None),
        ("", "inbound: {ports: [80]}", None),
        ("", "inbound: {mode: none}", 15000),
        ("", "inbound: {excludeSources: [10.0.0.0/8]}", 15000),
        ("", "inbound: {ownPod: false, validationPort: 15002}", 15002),
        ("--envoy=e", None, 15000),
    ],
)
def test_a_rule_for_the_test_connection_is_added_only_if_needed(inject, flags, spec, validation_port):
    injected = inject(app(), "--image=m", "--cni", *flags.split(), spec=spec, warning=None)
    annotation = json.loads(re.search(r'"meshnet/spec": (".*?[^\\]")', json.dumps(injected))[1])
    assert json.loads(annotation).get("inbound", {}).get("validationPort") == validation_port
    assert added(injected)["meshnet-proxy"]["readinessProbe"]["httpGet"] == {"path": "/ready", "port": 15021}
    without_cni = inject(app(), "--image=m", *flags.split(), spec=spec, warning=None)
    assert inject(injected, "--no-cni", "--image=m", warning=None) == without_cni


def test_a_spec_that_allows_no_test_connection_gets_a_warning(inject):
    injected = inject(
        app(),
        "--image=m",
        "--cni",
        spec="inbound: {mode: none}\noutbound: {port: 15006}",
        warning="can't test for the rules",
    )
    assert "readinessProbe" not in added(injected)["meshnet-proxy"]
