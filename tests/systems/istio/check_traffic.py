"""SYN cookies and half-closed connections behind Istio's real proxy, under its own rules and under meshnet's."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from istio.peer import PORTS
from istio_workloads import TPROXY, recipe, with_variables

COOKIES = {"spec": {"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_syncookies", "value": "2"}]}}}
MESHNET_PROFILE = with_variables(MESHNET_PROFILE="meshnet")


@pytest.mark.parametrize("is_nftables", [False, True], ids=["iptables", "nftables"])
def test_no_cookie_takes_a_plain_client_through_strict_mutual_tls(mesh, apps, sidecar, plain, is_nftables):
    mesh.configure(recipe("cni", "proxy_init"), {"global": {"nativeNftables": is_nftables}})
    apps.configure("PeerAuthentication", "strict", mtls={"mode": "STRICT"})
    apps.start("web", TPROXY, COOKIES, MESHNET_PROFILE)
    # This request also makes the application's own listener send a cookie, and so accept others.
    sidecar.expect("client mtls", "http", apps.service("web"))
    assert ("inet meshnet" in apps.in_network("web", "nft list tables")) == is_nftables
    assert plain.run("load", apps.address("web"), PORTS["http"], 100) == {"closed": 100}
    assert sidecar.run("load", apps.service("web"), PORTS["http"], 100) == {"client mtls": 100}


def test_a_late_answer_follows_a_half_close(mesh, apps, neighbours, plain):
    mesh.configure()
    apps.start("istio", TPROXY)
    apps.address("istio")
    mesh.configure(recipe("cni", "proxy_init"))
    apps.start("tproxy", TPROXY, MESHNET_PROFILE)
    apps.start("redirect", MESHNET_PROFILE)
    calls = {}
    for name in ("istio", "tproxy", "redirect"):
        calls[name, "in"] = plain, apps.address(name)
        calls[name, "out"] = apps.client(name), neighbours.address("plain")

    def is_answered(call):
        client, host = call
        return client.ask_all({"": ("half-close", host, PORTS["tcp"])})[""] in ("client", "127.0.0.6")

    with ThreadPoolExecutor(len(calls)) as pool:
        lost = [key for key, answered in zip(calls, pool.map(is_answered, calls.values()), strict=True) if not answered]
    assert lost == [("istio", "in"), ("istio", "out")]
