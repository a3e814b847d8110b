"""Every command that sets up a proxy says so if remote clients would look local."""

import pytest

import meshnet
from meshnet.cli.main import run_command_line
from meshnet.core.model.errors import SpecError
from meshnet.core.spec.load import load_text
from meshnet.core.spec.warnings import local_client_warnings, raw_header_warnings
from meshnet.proxy.ignored_settings import sidecar_warnings

HEADER = "apiVersion: meshnet/v1\nkind: Interception\n"
HIDDEN = "inbound: {mode: redirect, originalSource: false}\n"
CUSTOM = "passthrough: {ipv4: 192.0.2.6}\n"
ON_LOCALHOST = "inbound: {ports: [80], connectTo: loopback, originalSource: false}\n"


@pytest.mark.parametrize(
    ("fields", "fragment"),
    [
        (HIDDEN, "as 127.0.0.6,"),
        (HIDDEN + "passthrough: {ipv4: 127.0.0.9}", "as 127.0.0.9,"),
        (HIDDEN + "profile: istio", "set profile to meshnet, and set passthrough.ipv4"),
        ("inbound: {ports: [], udpPort: 15006, originalSource: false}", "as 127.0.0.6,"),
        (ON_LOCALHOST + CUSTOM, "as 127.0.0.1 or ::1,"),
        (ON_LOCALHOST + "families: [ipv6]", "::1,"),
    ],
)
def test_clients_that_look_local(fields, fragment):
    (warning,) = local_client_warnings(load_text(HEADER + fields, "spec"))
    assert fragment in warning


@pytest.mark.parametrize(
    "fields",
    [
        "",
        HIDDEN + CUSTOM,
        HIDDEN + "families: [ipv6]",
        "inbound: {mode: none, originalSource: false}",
        "inbound: {ports: [80], connectTo: loopback}",
    ],
)
def test_clients_that_look_remote(fields):
    assert not list(local_client_warnings(load_text(HEADER + fields, "spec")))


@pytest.mark.parametrize(("peer", "extra", "count"), [("10.0.0.9", "", 1), ("10.0.0.9", CUSTOM, 0), ("fd00::9", "", 0)])
def test_an_ipv6_client_of_an_ipv4_load_balancer(peer, extra, count):
    spec = load_text(f"{HEADER}inbound: {{clientAddress: proxy-protocol, trustedPeers: ['{peer}']}}\n{extra}", "spec")
    assert sum("look local" in warning for warning in sidecar_warnings(spec, 10, 10)) == count


@pytest.mark.parametrize(
    "command",
    [
        "compile",
        "envoy",
        "inject docs/inject/web.yaml --image a --spec",
        "inject docs/inject/web.yaml --image a --envoy b --spec",
    ],
)
@pytest.mark.parametrize(("fields", "count"), [(HIDDEN, 1), (HIDDEN + CUSTOM, 0)], ids=["loopback", "custom"])
def test_commands_warn_once(command, fields, count, tmp_path, capsys, monkeypatch, request):
    monkeypatch.chdir(request.config.rootpath)
    (tmp_path / "spec.yaml").write_text(HEADER + fields)
    assert run_command_line([*command.split(), str(tmp_path / "spec.yaml")]) == 0
    assert capsys.readouterr().err.count("remote clients look local") == count


def test_the_istio_profile_keeps_its_loopback_address():
    with pytest.raises(SpecError, match=r"passthrough.ipv4: not supported by the istio profile"):
        load_text(f"{HEADER}{HIDDEN}{CUSTOM}profile: istio", "spec")


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ("trustedPeers: [127.0.0.1]", "from this host"),
        ("trustedPeers: [10.0.0.7], udpPort: 15006", "only to TCP"),
        ("trustedPeers: [10.0.0.7], excludeSources: [10.0.0.0/24]", "excludeSources"),
        ("trustedPeers: [10.0.0.7]", None),
    ],
)
def test_header_that_would_reach_the_application(fields, cause):
    text = f"{{apiVersion: meshnet/v1, kind: Interception, inbound: {{clientAddress: proxy-protocol, {fields}}}}}"
    assert [cause in line for line in raw_header_warnings(load_text(text, "spec"))] == [True] * bool(cause)


@pytest.mark.parametrize(
    ("fields", "warned_fields"),
    [
        ("sidecar: {uids: [0]}", ["sidecar.uids"]),
        ("sidecar: {uids: [7, 0], gids: [0]}", ["sidecar.uids", "sidecar.gids"]),
        ("sidecar: {gids: [0]}\noutbound: {mode: none}\ndns: {capture: all}", ["sidecar.gids"]),
        ("sidecar: {uids: [0]}\noutbound: {mode: none}", []),
        ("sidecar: {uids: [1337]}", []),
    ],
)
def test_a_sidecar_with_the_ids_of_root(fields, warned_fields):
    warnings = meshnet.compile(load_text(HEADER + fields, "spec")).warnings
    assert [warning.split()[0] for warning in warnings if "counts as the proxy" in warning] == warned_fields
