"""The generated bootstrap configuration, and its validation by a real Envoy."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from meshnet.cli.main import run_command_line
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Inbound, Sidecar, Spec, port
from meshnet.core.model.value import replace
from meshnet.core.spec.load import load_text
from meshnet.lab.testbed.installed import envoy_binary
from meshnet.proxy.envoy.bootstrap import DeclaredPort, EnvoyOptions, build_bootstrap
from meshnet.proxy.envoy.istio_filter import envoyfilter, pod_patch
from meshnet.proxy.settings import Settings, settings_from_spec
from tests import strategies
from tests.combinations import sample
from tests.running import run_command

PROXY_PROTOCOL = Settings(client_address="proxy-protocol", trusted_peers=(parse_cidr("10.0.0.0/24"),))
FORWARDED = replace(PROXY_PROTOCOL, client_address="x-forwarded-for")
CASES = sorted(Path(__file__).parents[3].joinpath("cases").glob("*/spec.yaml"))


def listeners(data: dict[str, Any]) -> dict[str, Any]:
    return {item["name"]: item for item in data["static_resources"]["listeners"]}


def clusters(data: dict[str, Any]) -> dict[str, Any]:
    return {item["name"]: item for item in data["static_resources"]["clusters"]}


def filters(listener: dict[str, Any]) -> dict[str, Any]:
    return {item["name"].rpartition(".")[2]: item["typed_config"] for item in listener["listener_filters"]}


def test_original_source_adds_the_original_src_filter() -> None:
    config = build_bootstrap(EnvoyOptions(Settings(inbound_mark=0x539)))
    inbound = listeners(config)["virtualInbound"]
    assert inbound["transparent"] is True
    assert filters(inbound)["original_src"]["mark"] == 0x539
    assert "source_address" not in clusters(config)["InboundPassthroughClusterIpv4"]["upstream_bind_config"]
    assert "original_src" not in filters(listeners(config)["virtualOutbound"])


def test_passthrough_address_is_bound_without_original_source() -> None:
    config = build_bootstrap(EnvoyOptions(Settings(inbound_mode="redirect", original_source=False)))
    assert "original_src" not in filters(listeners(config)["virtualInbound"])
    assert listeners(config)["virtualInbound"]["transparent"] is False
    bind_configs = [
        clusters(config)[f"InboundPassthroughClusterIpv{family}"]["upstream_bind_config"] for family in (4, 6)
    ]
    assert [item["source_address"]["address"] for item in bind_configs] == ["127.0.0.6", "::6"]


@pytest.mark.parametrize("keeps_source", [True, False])
def test_outbound_link_local_client_is_closed_only_with_original_source(keeps_source):
    config = build_bootstrap(EnvoyOptions(Settings(outbound_original_source=keeps_source)))
    chains = listeners(config)["virtualOutbound"]["filter_chains"]
    closed = [chain["filter_chain_match"] for chain in chains if not chain["filters"]]
    assert ({"source_prefix_ranges": [{"address_prefix": "fe80::", "prefix_len": 10}]} in closed) == keeps_source


def test_each_listening_port_and_family_has_an_address() -> None:
    options = EnvoyOptions(Settings(inbound_mode="redirect", inbound_ports=PortRange(15006, 15008)))
    inbound = listeners(build_bootstrap(options))["virtualInbound"]
    addresses = [inbound["address"], *(item["address"] for item in inbound["additional_addresses"])]
    endpoints = {(item["socket_address"]["address"], item["socket_address"]["port_value"]) for item in addresses}
    assert endpoints == {(host, port) for host in ("0.0.0.0", "::") for port in (15006, 15007, 15008)}


def test_sidecar_mark_is_set_on_outbound_sockets() -> None:
    config = clusters(build_bootstrap(EnvoyOptions(Settings(outbound_mark=7))))["PassthroughCluster"]
    assert config["upstream_bind_config"]["socket_options"][0]["int_value"] == 7


def test_proxy_protocol_chains_match_only_trusted_peers() -> None:
    inbound = listeners(build_bootstrap(EnvoyOptions(PROXY_PROTOCOL, (DeclaredPort(80),))))["virtualInbound"]
    assert list(filters(inbound)) == ["proxy_protocol", "original_dst", "original_src"]
    forwarding = [chain for chain in inbound["filter_chains"] if chain["filters"]]
    sources = [chain["filter_chain_match"]["direct_source_prefix_ranges"] for chain in forwarding]
    assert sources == [[{"address_prefix": "10.0.0.0", "prefix_len": 24}]] * 3, "there must be no IPv6 chain"


def test_x_forwarded_for_is_read_from_trusted_peers() -> None:
    inbound = listeners(build_bootstrap(EnvoyOptions(FORWARDED, (DeclaredPort(80),))))["virtualInbound"]
    http = inbound["filter_chains"][0]["filters"][0]["typed_config"]
    (detection,) = http["original_ip_detection_extensions"]
    assert detection["typed_config"]["xff_trusted_cidrs"]["cidrs"][0]["address_prefix"] == "10.0.0.0"
    assert http["http_filters"][0]["typed_config"]["mark"] == 0x539


def test_sidecar_mark_is_set_on_loopback_connections() -> None:
    settings = Settings(original_source=False, outbound_mark=7, connect_to="loopback", loopback_ports=(port(80),))
    config = clusters(build_bootstrap(EnvoyOptions(settings, (DeclaredPort(80),))))["inbound-80-ipv4"]
    assert config["upstream_bind_config"]["socket_options"][0]["int_value"] == 7


def test_conflicting_options_are_rejected() -> None:
    for build in (
        lambda: EnvoyOptions(Settings(connect_to="loopback", loopback_ports=(PortRange(80, 81),)), (DeclaredPort(80),)),
        lambda: EnvoyOptions(Settings(), address_header="proxy-protocol"),
        lambda: EnvoyOptions(Settings(), (DeclaredPort(80), DeclaredPort(80, "tcp"))),
        lambda: EnvoyOptions(Settings(), (DeclaredPort(80, "tcp"),), address_header="x-forwarded-for"),
        lambda: build_bootstrap(EnvoyOptions(FORWARDED, (DeclaredPort(80, "tcp"),))),
        lambda: build_bootstrap(EnvoyOptions(FORWARDED, (DeclaredPort(80),), address_header="x-forwarded-for")),
        lambda: build_bootstrap(EnvoyOptions(FORWARDED, (DeclaredPort(80),), address_header="proxy-protocol")),
        lambda: EnvoyOptions(Settings(), (DeclaredPort(80), DeclaredPort(80, "http2"))),
    ):
        with pytest.raises(InvalidValue):
            build()


def test_envoyfilter_has_the_mark_and_pod_patch_has_the_gid() -> None:
    spec = Spec(name="shop")
    patch = envoyfilter(spec)["spec"]["configPatches"][0]
    assert patch["patch"]["value"]["listener_filters"][0]["typed_config"]["mark"] == 0x539
    container = pod_patch(spec)["spec"]["containers"][0]["securityContext"]
    assert (container["runAsUser"], container["runAsGroup"]) == (0, 1337)
    assert container["capabilities"] == {"add": ["NET_ADMIN"]}


def test_envoyfilter_rejects_unsupported_specs() -> None:
    with pytest.raises(UsageError, match="does not preserve client addresses"):
        envoyfilter(Spec(inbound=Inbound(original_source=False)))
    with pytest.raises(UsageError, match="trustedPeers"):
        envoyfilter(Spec(inbound=Inbound(client_address="x-forwarded-for", trusted_peers=(parse_cidr("10.0.0.1"),))))
    with pytest.raises(UsageError, match=r"which is not in sidecar\.uids"):
        pod_patch(Spec(sidecar=Sidecar(uids=(1337,), gids=())))


def validate_with_envoy(config: dict[str, Any], directory: Path) -> None:
    file = directory / "bootstrap.json"
    file.write_text(json.dumps(config))
    argv = [envoy_binary(), "--mode", "validate", "-c", str(file), "-l", "warn"]
    result = run_command(argv)
    assert result.returncode == 0, result.stderr + json.dumps(config, indent=1)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("path", sample(CASES, every=4, name=lambda path: path.parent.name))
def test_envoy_accepts_the_bootstrap_of_each_case(path: Path, tmp_path: Path) -> None:
    spec = load_text(path.read_text(), str(path))
    families = (4, 6) if spec.families == "auto" else spec.families
    settings = settings_from_spec(spec, families)
    declared = [
        DeclaredPort(number, "tcp")
        for ports in settings.loopback_ports
        for number in range(ports.first, ports.last + 1)
    ]
    validate_with_envoy(build_bootstrap(EnvoyOptions(settings, tuple(declared))), tmp_path)


@pytest.mark.parametrize("address_header", ["nothing", "proxy-protocol", "x-forwarded-for"])
@pytest.mark.parametrize("connect_to", ["original", "loopback"])
def test_envoy_accepts_every_client_header(address_header: Any, connect_to: Any, tmp_path: Path) -> None:
    declared = (
        (DeclaredPort(80), DeclaredPort(8080, "http2"))
        if address_header == "x-forwarded-for"
        else (DeclaredPort(80), DeclaredPort(2181, "tcp"))
    )
    ports = tuple(PortRange(item.port, item.port) for item in declared)
    sidecar_settings = Settings(connect_to=connect_to, loopback_ports=ports, segment_sizes=(1386, 1387))
    options = EnvoyOptions(sidecar_settings, declared, address_header, admin="/tmp/a.sock", max_connections=600)
    validate_with_envoy(build_bootstrap(options), tmp_path)


@pytest.mark.slow
@given(spec=strategies.specs(), ports=st.lists(st.integers(1, 65535), max_size=3, unique=True))
def test_envoy_accepts_the_bootstrap_of_any_spec(spec: Spec, ports: list[int], tmp_path: Path) -> None:
    families = (4, 6) if spec.families == "auto" else spec.families
    spec = replace(spec, inbound=replace(spec.inbound, connect_to="original"))  # loopback needs every port declared
    declared = tuple(DeclaredPort(number, "http" if number % 2 else "tcp") for number in ports)
    if spec.inbound.client_address == "x-forwarded-for" and all(item.protocol == "tcp" for item in declared):
        declared += (DeclaredPort(81),)
    validate_with_envoy(build_bootstrap(EnvoyOptions(settings_from_spec(spec, families), declared)), tmp_path)


def test_command_prints_equivalent_yaml_and_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "spec.yaml"
    file.write_text("apiVersion: meshnet/v1\nkind: Interception\nname: shop\n")
    assert run_command_line(["envoy", str(file), "--http", "80"]) == 0
    config = yaml.safe_load(capsys.readouterr().out)
    assert run_command_line(["envoy", str(file), "--http", "80", "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out) == config
    validate_with_envoy(config, tmp_path)
    assert run_command_line(["envoy", str(file), "--envoyfilter"]) == 0
    resource = yaml.safe_load(capsys.readouterr().out.split("---")[0])
    assert resource["kind"] == "EnvoyFilter"
    assert run_command_line(["envoy", str(file), "--admin", "nowhere"]) == 2
    assert run_command_line(["envoy", str(file), "--admin", "localhost:1"]) == 2, "Envoy does not accept a host name"
    assert run_command_line(["envoy", str(file), "--admin", "[::1]:1"]) == 0


@pytest.mark.parametrize("admin", ["/run/envoy.sock", "0.0.0.0:1", "[::1]:15000", "::1:15000"])
def test_valid_admin_address(admin: str) -> None:
    assert EnvoyOptions(Settings(), admin=admin).admin == admin


@pytest.mark.parametrize(
    "admin", ["", ":80", "relative/path", "[]:80", "[::1:80", "a b:80", "127.0.0.1:", "1.2.3.4:70000"]
)
def test_invalid_admin_address(admin: str) -> None:
    with pytest.raises(InvalidValue):
        EnvoyOptions(Settings(), admin=admin)
