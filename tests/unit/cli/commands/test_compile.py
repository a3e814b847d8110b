from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshnet.core.spec.load import load_text
from tests.unit.cli.invocation import parse_json


def test_compile_prints_a_restore_text_for_each_family(run_cli: Any, spec_file: str) -> None:
    code, out, _ = run_cli("compile", spec_file)
    assert code == 0
    assert "*mangle" in out and "ip6tables" in out and ":MESHNET_PRE - [0:0]" in out and "-N " not in out


@pytest.mark.parametrize(("family", "other"), [("4", "6"), ("6", "4")])
def test_one_family(run_cli: Any, spec_file: str, family: str, other: str) -> None:
    _, out, _ = run_cli("compile", spec_file, "--family", family)
    assert f"ip -{family} " in out and f"ip -{other} " not in out


def test_json_output_identifies_each_rule(run_cli: Any, spec_file: str) -> None:
    code, out, _ = run_cli("compile", spec_file, "-o", "json")
    result = parse_json(out)
    assert code == 0 and result["name"] == "web" and result["families"] == [4, 6]
    assert result["steps"] and all(rule["id"] and rule["table"] and rule["rule"] for rule in result["rules"])


def test_output_is_deterministic(run_cli: Any, spec_file: str) -> None:
    assert run_cli("compile", spec_file) == run_cli("compile", spec_file)


def test_schema_is_always_json(run_cli: Any) -> None:
    plain, as_json = run_cli("schema"), run_cli("schema", "-o", "json")
    assert plain == as_json and parse_json(plain[1])["$schema"].startswith("https://json-schema.org/")


POD = """\
apiVersion: v1
kind: Pod
metadata:
  name: web-1
  annotations:
    sidecar.istio.io/status: injected
    traffic.sidecar.istio.io/includeInboundPorts: "{ports}"
spec:
  containers: [{{name: nginx}}, {{name: istio-proxy, securityContext: {{runAsUser: {uid}}}}}]
"""


@pytest.fixture
def write_file(tmp_path: Path) -> Any:
    def write(text: str) -> str:
        path = tmp_path / "given.yaml"
        path.write_text(text)
        return str(path)

    return write


def test_pod_defaults_to_the_istio_profile(run_cli: Any, write_file: Any) -> None:
    code, out, err = run_cli("compile", "--pod", write_file(POD.format(ports="80", uid=1337)), "--family", "4")
    assert code == 0 and all(line.startswith("web-1: TCP from") for line in err.splitlines())
    assert "-A ISTIO_INBOUND -p tcp -m tcp --dport 80 " in out and "MESHNET_PRE" not in out


def test_pod_with_the_meshnet_profile(run_cli: Any, write_file: Any) -> None:
    code, out, _ = run_cli("compile", "--pod", write_file(POD.format(ports="80", uid=1337)), "--profile", "meshnet")
    assert code == 0 and "MESHNET_PRE" in out and "ISTIO_" not in out


@pytest.mark.parametrize(
    ("status", "variable", "sources"),
    [
        ("{}", "", []),
        ("{hostIP: 10.0.0.7, hostIPs: [{ip: 10.0.0.7}, {ip: 'fd00::7'}, {ip: x}, 1]}", "", ["10.0.0.7/32"]),
        ("{hostIP: 10.0.0.7}", "10.0.0.8", ["10.0.0.8/32"]),
    ],
)
def test_this_host_is_not_the_node_of_a_pod(run_cli, write_file, monkeypatch, status, variable, sources):
    monkeypatch.setenv("MESHNET_NODE_IPS", variable)
    spec = '{"families": ["ipv4"], "inbound": {"excludeSources": ["node"]}}'
    file = write_file(f"metadata:\n  annotations:\n    meshnet/spec: '{spec}'\nstatus: {status}\n")
    code, out, err = run_cli("compile", "--pod", file)
    assert code == 0 and "MESHNET_NODE_IPS" in err
    assert [line.split()[3] for line in out.splitlines() if "exclude.sources" in line] == sources
    assert load_text(run_cli("compile", "--pod", file, "--print-spec")[1], "printed").inbound.excludes_node


def test_print_spec_for_a_pod(run_cli: Any, write_file: Any) -> None:
    file = write_file(POD.format(ports="80", uid=5))
    code, out, _ = run_cli("compile", "--pod", file, "--print-spec")
    spec = load_text(out, "printed")
    assert code == 0 and (spec.name, spec.sidecar.uids, spec.profile) == ("web-1", (5,), "istio")
    _, printed, _ = run_cli("compile", "--pod", file, "--print-spec", "-o", "json")
    assert load_text(printed, "printed") == spec


def test_print_spec_includes_defaults(run_cli: Any, spec_file: str) -> None:
    code, out, _ = run_cli("compile", spec_file, "--print-spec")
    assert code == 0 and "tunnelPort: 15008" in out


def test_pod_json_output(run_cli: Any, write_file: Any) -> None:
    code, out, _ = run_cli("compile", "--pod", write_file(POD.format(ports="80", uid=5)), "-o", "json")
    result = parse_json(out)
    assert code == 0 and result["intercepted"] is True and result["name"] == "web-1"
    assert {rule["line"] for rule in result["rules"]} == {None}


@pytest.mark.parametrize("output_format", ["text", "json"])
def test_a_pod_that_is_not_intercepted(run_cli: Any, write_file: Any, output_format: str) -> None:
    file = write_file(POD.format(ports="80", uid=5).replace("status: injected", "inject: 'false'"))
    code, out, err = run_cli("compile", "--pod", file, "-o", output_format)
    assert code == 1 and err == "meshnet: not intercepted: sidecar.istio.io/inject is false\n"
    if output_format == "json":
        assert parse_json(out) == {"intercepted": False, "reason": "sidecar.istio.io/inject is false"}
    else:
        assert out == ""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (POD.format(ports="http", uid=5), "includeInboundPorts]: invalid port (http)"),
        (POD.format(ports="80", uid=5) + "---\nkind: Pod\n", "file has 2 YAML documents: expected exactly one Pod"),
        ("kind: Deployment\nspec: {template: {}}\n", "kind: expected a Pod, got Deployment"),
        ("", "file is empty: expected exactly one Pod"),
        ("a: [", ":1: invalid YAML"),
        ("a: !!python/object:os.system x", "invalid YAML"),
        ("a: 2001-99-99", "invalid YAML"),
        ("[" * 2000, "invalid YAML (nested too deeply)"),
    ],
)
def test_invalid_manifests(run_cli: Any, write_file: Any, text: str, message: str) -> None:
    file = write_file(text)
    code, out, err = run_cli("compile", "--pod", file)
    assert (code, out) == (2, "") and message in err and err.startswith(file)


def test_recursive_list(run_cli: Any, write_file: Any) -> None:
    code, _, err = run_cli("compile", "--pod", write_file("kind: &a [*a]\n"))
    assert code == 2 and "kind: expected a Pod, got a list" in err
    assert run_cli("compile", "--pod", write_file("a: &a [*a]\nspec: {containers: [{name: *a}]}\n"))[0] == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "expected one spec file, got none"),
        (("a.yaml", "b.yaml"), "expected one spec file, got 2 (a.yaml b.yaml)"),
        (("a.yaml", "--pod", "b.yaml"), "both a spec (a.yaml) and --pod (b.yaml)"),
        (("a.yaml", "--profile", "istio"), "--profile requires --pod"),
        (("--pod", "/nowhere/pod.yaml"), "cannot read /nowhere/pod.yaml"),
        (("--pod", "b.yaml", "--dialect", "kuma"), "both --dialect kuma and --pod (b.yaml)"),
        (("--dialect", "kuma"), "expected one kuma configuration file, got none"),
        (("--dialect", "kuma", "a", "b"), "expected one kuma configuration file, got 2 (a b)"),
        (("--dialect", "linkerd"), "--incoming-proxy-port (-p): missing"),
        (("--dialect", "kuma", "--profile", "istio", "a"), "--profile requires --pod"),
    ],
)
def test_invalid_arguments(run_cli: Any, arguments: tuple[str, ...], message: str) -> None:
    code, out, err = run_cli("compile", *arguments)
    assert (code, out) == (2, "") and message in err


def test_linkerd_dialect(run_cli: Any) -> None:
    code, out, err = run_cli("compile", "--dialect", "linkerd", "--", "-p", "4143", "-o", "4140", "-u", "2102", "-w")
    assert code == 0 and "--to-ports 4143" in out and "--uid-owner 2102" in out
    assert err.startswith("meshnet: ignored settings that do not affect interception: --use-wait-flag\n")


def test_printed_linkerd_spec_gives_the_same_rules(run_cli: Any, write_file: Any) -> None:
    flags = ("--dialect", "linkerd", "--", "-p", "4143", "-o", "4140", "-u", "2102")
    _, spec, _ = run_cli("compile", "--print-spec", *flags)
    assert run_cli("compile", write_file(spec))[1] == run_cli("compile", *flags)[1]


def test_kuma_dialect(run_cli: Any, write_file: Any) -> None:
    file = write_file('redirect: {outbound: {excludePortsForUIDs: [22:30]}, inbound: {excludePorts: "080"}}\n')
    code, out, err = run_cli("compile", "--dialect", "kuma", file)
    assert (code, out) == (2, "") and err.startswith(f"{file}: redirect.inbound.excludePorts: invalid port (080)")
    file = write_file("wait: 5\nredirect: {outbound: {excludePortsForUIDs: [22:30]}}\n")
    code, out, err = run_cli("compile", "--dialect", "kuma", file, "-o", "json")
    assert code == 0 and parse_json(out)["ignored"] == ["wait"] and ": wait\n" in err
    assert any("--dport 22 -m owner --uid-owner 30 " in rule["rule"] for rule in parse_json(out)["rules"])
