"""Envoy's mutual TLS configuration and the lab's client certificate."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.lab.testbed.certificate import certificate, client_context, require_mutual_tls
from meshnet.proxy.envoy.bootstrap import DeclaredPort, EnvoyOptions, build_bootstrap
from meshnet.proxy.settings import Settings

if TYPE_CHECKING:
    from typing import Any


def test_only_inbound_chains_require_certificate() -> None:
    bootstrap: dict[str, Any] = build_bootstrap(EnvoyOptions(Settings(), (DeclaredPort(80),)))
    require_mutual_tls(bootstrap)
    inbound, outbound = bootstrap["static_resources"]["listeners"]
    sockets = [chain["transport_socket"]["typed_config"] for chain in inbound["filter_chains"]]
    assert len(sockets) == 10
    assert all(socket["require_client_certificate"] for socket in sockets)
    assert "transport_socket" not in outbound["filter_chains"][0]


def test_clients_trust_lab_certificate() -> None:
    assert certificate().count("BEGIN") == 2
    for with_certificate in (True, False):
        assert len(client_context(with_certificate=with_certificate).get_ca_certs()) >= 1
