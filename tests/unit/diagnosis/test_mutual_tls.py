import json

import pytest

from meshnet.core.model.errors import UsageError
from meshnet.diagnosis.envoy import parse_envoy_listeners
from tests.netns.rigging.istio_envoy import HTTP_PORT, Sidecar, chain, tls, virtual_inbound


@pytest.fixture
def folder(tmp_path):
    for name in ("cert.pem", "key.pem"):
        (tmp_path / name).touch()
    return tmp_path


def parse(listener, clusters=()):
    resources = {"listeners": [listener], "clusters": clusters}
    bootstrap = {"node": {"metadata": {"NAMESPACE": "shop"}}, "static_resources": resources}
    return parse_envoy_listeners(json.dumps(bootstrap), "bootstrap")[0].mutual_tls


def inbound(folder, *, is_strict=False):
    return virtual_inbound(Sidecar("REDIRECT", is_strict, 1337), folder)


def test_a_port_s_own_mode_overrides_strict(folder):
    listener = inbound(folder, is_strict=True)
    listener["filter_chains"].append(chain("inbound", destination_port=3306, transport_protocol="raw_buffer"))
    settings = parse(listener)
    assert [settings.for_port(port).is_strict for port in (HTTP_PORT, 81, 3306)] == [True, True, False]
    assert settings.for_port(3306).condition == ""


@pytest.mark.parametrize(("port", "timeout", "waits"), [(81, "0s", True), (81, "1s", False), (HTTP_PORT, "0s", False)])
def test_permissive_waits_for_a_plain_client(folder, port, timeout, waits):
    settings = parse(inbound(folder) | {"listener_filters_timeout": timeout}).for_port(port)
    assert (settings.accepts_plain, settings.accepts_mutual_tls, settings.waits_for_client) == (True, True, waits)


def test_services_that_are_called_in_plain_text(folder):
    clusters = [
        {"name": "outbound|80||web.shop.svc.cluster.local", "transport_socket_matches": [tls(folder, "Upstream"), {}]},
        {"name": "outbound|81||web.shop.svc.cluster.local"},
        {"name": "outbound|82||web.other.svc.cluster.local"},
    ]
    assert parse(inbound(folder), clusters).plain_services == (("web", 81),)


@pytest.mark.parametrize("port", ["http", [], float("inf")])
def test_an_invalid_port_is_a_clear_error(folder, port):
    listener = inbound(folder)
    listener["filter_chains"].append(chain("inbound", destination_port=port))
    with pytest.raises(UsageError):
        parse(listener)
