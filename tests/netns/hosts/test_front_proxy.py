"""Real front proxies pass on the client's address with routing.returnPath, and backends answer through them."""

import socket
from dataclasses import replace

import pytest

import meshnet
from meshnet.core.kernel import links
from meshnet.lab.runs import testbed as lab
from meshnet.lab.runs.host_roles import add_masquerade
from meshnet.lab.scenario import Application, Sidecar, Step, Variant
from meshnet.lab.testbed.process import start_application
from meshnet.lab.testbed.topology import ADDRESSES, POD_MAC, Layout
from tests.combinations import sample
from tests.netns.rigging.hosts import BACKENDS, check_step, lab_run
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import host as host_spec
from tests.netns.rigging.specs import spec

LAYOUT = Layout("node", backend=True)
RETURN_PATH = spec("routing: {returnPath: true}")
VIA = "replyVia: [10.244.9.10, 'fd00:244:9::10'], replyPorts: [8080]"
BACKEND_SPECS = {
    "replyVia": spec(f"routing: {{{VIA}}}"),
    "replyMacs": spec(f"routing: {{{VIA}, replyMacs: ['{POD_MAC}']}}"),
}
PROXIES = ("nginx", "haproxy", "go-mmproxy", "envoy")
PLACES = ("loopback", "pod", *BACKEND_SPECS)
VIA_PROXY = Step("via the proxy", expect="client", through="inbound")
FAILS = replace(VIA_PROXY, expect="reset")
DIRECT = Step("direct", target="backend", port=8080, expect="client", through="direct")


def front_proxy(proxy, place, backend, **changes):
    variant = Variant(
        spec=RETURN_PATH,
        backend_spec=BACKEND_SPECS.get(place),
        sidecar=Sidecar(proxy, front_port=80),
        application=Application(ports=(8080,), listens="backend" if place in BACKEND_SPECS else place),
        balancer="proxy-protocol" if proxy in ("go-mmproxy", "envoy") else "none",
        steps=(replace(VIA_PROXY, transport="udp"),),
    )
    return lab.Testbed(lab_run(replace(variant, **changes), LAYOUT, backend), capture=False)


MATRIX = [(proxy, place, backend) for proxy in PROXIES for place in PLACES for backend in BACKENDS]


@pytest.mark.needs("nginx", "haproxy", "go-mmproxy")
@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", sample(MATRIX, every=23, name="-".join))
def test_backend_sees_the_client_beside_masquerade(case):
    proxy, place, backend = case
    with front_proxy(*case) as testbed:
        step = replace(VIA_PROXY, target="pod" if testbed.variant.balancer == "none" else "second-pod")
        check_step(testbed, step)
        add_masquerade(testbed.topology.pod, backend)
        check_step(testbed, step)
        if proxy == "nginx":
            check_step(testbed, replace(step, transport="udp"))
        if place == "replyMacs":
            check_step(testbed, DIRECT)


@pytest.mark.long
@pytest.mark.parametrize("is_first", [True, False], ids=["before", "after"])
@pytest.mark.parametrize("other", BACKENDS)
@pytest.mark.parametrize("backend", BACKENDS)
def test_masquerade_in_any_backend(backend, other, is_first):
    """Of two NAT hooks with equal priority, the later one decides. Only nftables lets meshnet choose a lower one."""
    with front_proxy("haproxy", "replyMacs", backend, masquerade=other if is_first else "none") as testbed:
        if not is_first:
            add_masquerade(testbed.topology.pod, other)
        is_kept = is_first or backend in ("nftables", other)
        check_step(testbed, replace(VIA_PROXY, expect="client" if is_kept else "pod"))


@pytest.mark.long
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("place", PLACES)
def test_strict_reverse_path_filter(place, backend):
    with front_proxy("haproxy", place, backend) as testbed:
        for host in ("pod", "backend"):
            links.write_sysctl(testbed.topology[host], "net.ipv4.conf.all.rp_filter", 1)
        check_step(testbed, VIA_PROXY, (4,))


@pytest.mark.long
def test_src_valid_mark_needs_accept_local():
    with front_proxy("haproxy", "replyVia", "nftables", sysctls=(("net/ipv4/conf/all/src_valid_mark", 1),)) as testbed:
        check_step(testbed, FAILS, (4,))
        links.write_sysctl(testbed.topology.pod, "net.ipv4.conf.eth0.accept_local", 1)
        check_step(testbed, VIA_PROXY)


@pytest.mark.long
@pytest.mark.parametrize(("place", "extra"), [("loopback", "iif lo accept;"), ("replyVia", "")])
def test_default_drop_firewall(place, extra):
    """The usual rules for loopback and established connections are enough."""
    rules = "meta l4proto icmpv6 accept; ct state established,related accept; tcp dport 80 accept;"
    firewall = f"table inet fw {{ chain input {{ type filter hook input priority 0; policy drop; {extra} {rules} }}; }}"
    with front_proxy("haproxy", place, "nftables") as testbed:
        run(testbed.topology.pod, "nft", "-f", "-", text=firewall)
        check_step(testbed, VIA_PROXY)


@pytest.mark.long
def test_wildcard_udp_backend_replies_from_another_address():
    sidecar = Sidecar("nginx", connect_to="loopback", front_port=80)
    with front_proxy("nginx", "any", "nftables", sidecar=sidecar) as testbed:
        check_step(testbed, VIA_PROXY)
        check_step(testbed, replace(VIA_PROXY, transport="udp", expect="timeout"))


@pytest.mark.long
@pytest.mark.parametrize("backend", BACKENDS)
def test_backend_in_a_container_with_a_published_port(backend):
    unused_port = Application(ports=(8080,), listens="backend", kind="none")
    with front_proxy("haproxy", "replyMacs", backend, application=unused_port) as testbed:
        network, host = testbed.topology, testbed.topology["backend"]
        container = network.add_host()
        network.add_bridge(host, "docker0", ADDRESSES["guest-gateway"], {"veth0": (container, ADDRESSES["guest"])})
        publish = "tcp dport 8080 dnat ip to 172.30.9.2:80; tcp dport 8080 dnat ip6 to [fd00:30:9::2]:80;"
        text = f"table inet docker {{ chain pre {{ type nat hook prerouting priority -100; {publish} }}; }}"
        run(host, "nft", "-f", "-", text=text)
        with start_application(container):
            check_step(testbed, VIA_PROXY)
            check_step(testbed, DIRECT)


GUEST_RULE = "{from: {interfaces: [docker0]}, action: tproxy, port: 12345}"
GUEST_FIELDS = "interfaces: {guest: [docker0]}\noutbound: {mode: tproxy, port: 12345, users: []}"
INTERCEPTING_BACKENDS = {
    "Host": host_spec(f"routing: {{{VIA}}}\nproxy: {{marks: [255]}}\nrules: [{GUEST_RULE}]"),
    "Interception": spec(f"routing: {{{VIA}}}\n{GUEST_FIELDS}"),
}


@pytest.mark.slow
@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("kind", INTERCEPTING_BACKENDS)
def test_backend_that_intercepts_the_same_port_for_its_containers(kind, backend):
    both = INTERCEPTING_BACKENDS[kind]
    with front_proxy("haproxy", "replyVia", backend, backend_spec=both) as testbed:
        network, host = testbed.topology, testbed.topology["backend"]
        container = network.add_host()
        network.add_bridge(host, "docker0", ADDRESSES["guest-gateway"], {"veth0": (container, ADDRESSES["guest"])})
        check_step(testbed, VIA_PROXY)
        with host.entered(), socket.create_server(("::", 12345), family=socket.AF_INET6, dualstack_ipv6=True) as proxy:
            proxy.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            assert meshnet.verify(both).ok
            for server in ADDRESSES["remote"].values():
                with container.entered():
                    socket.create_connection((server, 8080), timeout=10).close()


@pytest.mark.long
@pytest.mark.parametrize("backend", BACKENDS)
def test_spec_with_a_sidecar_serves_only_that_user(backend):
    limited = spec("routing: {returnPath: true}\nsidecar: {uids: [33], gids: []}")
    for uid, step in ((33, VIA_PROXY), (34, FAILS)):
        sidecar = Sidecar("haproxy", uid=uid, front_port=80)
        with front_proxy("haproxy", "pod", backend, spec=limited, sidecar=sidecar) as testbed:
            check_step(testbed, step)


@pytest.mark.long
@pytest.mark.parametrize("place", BACKEND_SPECS)
def test_backend_with_its_default_route_on_another_link(place):
    with front_proxy("haproxy", place, "nftables") as testbed:
        network, backend = testbed.topology, testbed.topology["backend"]
        network.connect("eth1", (network.client, ADDRESSES["client-second"]), (backend, ADDRESSES["pod-second"]))
        run(backend, "ip", "route", "add", "unreachable", ADDRESSES["client"][4])
        check_step(testbed, FAILS if place == "replyMacs" else VIA_PROXY, (4,))
        run(backend, "ip", "route", "replace", ADDRESSES["client"][4], "via", ADDRESSES["client-second"][4])
        for setting, step in ((1, FAILS), (2, VIA_PROXY)):
            links.write_sysctl(backend, "net.ipv4.conf.eth0.rp_filter", setting)
            check_step(testbed, step, (4,))
