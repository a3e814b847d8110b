"""Applications that listen only on localhost: a policy rule returns their replies, and no sysctl is needed."""

from __future__ import annotations

import socket
import sys
from typing import TYPE_CHECKING

import pytest

from meshnet.core.kernel import links
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import ROUTE_LOCALNET
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.load import load_text
from meshnet.init.flags import build_spec, parse_settings
from meshnet.lab.testbed.client import Endpoints, HttpConnection
from meshnet.lab.testbed.process import start_application, start_sidecar
from meshnet.probe.first_packets.with_listeners import verify_with_listeners as verify
from meshnet.probe.traffic import craft
from meshnet.proxy.settings import settings_from_spec
from tests.netns.rigging.pods import CLIENT, LOOPBACK, POD
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import pod_spec

if TYPE_CHECKING:
    from pathlib import Path

    from meshnet.core.kernel.netns import Namespace
    from tests.netns.rigging.pods import Pod

BACKENDS = ("iptables-nft", "iptables-legacy", "nftables")
LOCALHOST = pod_spec("tproxy", ports="[80], connectTo: loopback")
POLICY_RULE = "from 127.0.0.0/8 iif lo lookup 133"
SECRET_PORT = 5353


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    return request.param


def open_session(namespace: Namespace, backend: str) -> Session:
    return Session(namespace_ref(namespace.ref.text), backend)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize("before", ["0", "1"])
def test_route_localnet_is_left_alone(namespace: Namespace, backend: str, before: str) -> None:
    links.write_sysctl(namespace, ROUTE_LOCALNET, before)
    initial_state = snapshot(namespace)
    for other in (backend, BACKENDS[BACKENDS.index(backend) - 1]):  # the second apply moves the rules
        with open_session(namespace, other) as session:
            session.apply(LOCALHOST)
            assert session.changes(LOCALHOST).empty
        assert links.read_sysctl(namespace, ROUTE_LOCALNET) == before
        assert run(namespace, "ip", "rule").count(POLICY_RULE) == 1
    with open_session(namespace, backend) as session:
        session.remove()
    final_state = snapshot(namespace)
    assert all(final_state[part] == initial_state[part] for part in ("sysctl", "ip rule show"))


def test_deleted_policy_rule_is_repaired(namespace: Namespace, backend: str) -> None:
    with open_session(namespace, backend) as session:
        session.apply(LOCALHOST)
        run(namespace, "ip", "rule", "del", *POLICY_RULE.split())
        (difference,) = session.changes(LOCALHOST).differences
        assert difference.startswith("+") and POLICY_RULE in difference
        session.apply(LOCALHOST)
        assert POLICY_RULE in run(namespace, "ip", "rule")
        session.apply(pod_spec("tproxy"))
        assert POLICY_RULE not in run(namespace, "ip", "rule")


@pytest.mark.parametrize("action", ["apply", "remove"])
def test_route_localnet_of_an_earlier_release_is_turned_off(namespace: Namespace, action: str) -> None:
    """Those releases recorded the sysctl with a route."""
    links.write_sysctl(namespace, ROUTE_LOCALNET, 1)
    run(namespace, "ip", "route", "add", "local", "127.0.0.0/8", "dev", "lo", "table", "133", "proto", "109")
    with open_session(namespace, "nftables") as session:
        session.apply(LOCALHOST) if action == "apply" else session.remove()
    assert links.read_sysctl(namespace, ROUTE_LOCALNET) == "0"
    assert "127.0.0.0/8 dev lo table 133" not in run(namespace, "ip", "route", "show", "table", "all")


def received(pod: Pod, source: str, destination: str) -> bool:
    """Send a raw UDP packet from the client, and return whether a wildcard listener in the pod receives it."""
    addresses = (parse_address(source)[1], parse_address(destination)[1])
    frame = craft.first_packet(
        Flow("in", 4, "udp", *addresses, SECRET_PORT, "eth0"),
        44444,
        (links.mac_address(pod.client, "eth0"), links.mac_address(pod.pod, "eth0")),
    )
    with pod.pod.entered():
        service = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with pod.client.entered():
        raw_socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with service, raw_socket:
        service.bind(("", SECRET_PORT))
        service.settimeout(0.3)
        raw_socket.bind(("eth0", 0))
        raw_socket.send(frame)
        try:
            return service.recvfrom(2048)[1][0] == source
        except TimeoutError:
            return False


@pytest.mark.slow
def test_rules_block_external_loopback_packets(pod: Pod, backend: str) -> None:
    """With route_localnet alone, the kernel accepts packets on eth0 with a loopback source or destination."""
    links.write_sysctl(pod.pod, "net.ipv4.conf.eth0.rp_filter", 0)
    links.write_sysctl(pod.pod, "net.ipv4.conf.all.rp_filter", 0)
    spoofed = (CLIENT[4], "127.0.0.1"), ("127.0.0.2", POD[4])
    assert [received(pod, *endpoints) for endpoints in spoofed] == [False, False]
    links.write_sysctl(pod.pod, ROUTE_LOCALNET, 1)
    assert [received(pod, *endpoints) for endpoints in spoofed] == [True, True]
    with open_session(pod.pod, backend) as session:
        session.apply(LOCALHOST)
    assert [received(pod, *endpoints) for endpoints in spoofed] == [False, False]
    assert received(pod, CLIENT[4], POD[4])


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_verify_checks_localhost_delivery_and_isolation(namespace: Namespace, backend: str, mode: str) -> None:
    """Only the proxy may reach 127.0.0.1 with the client's address, and doing so requires the policy rule."""
    spec = pod_spec(mode, ports="[80], connectTo: loopback")
    with open_session(namespace, backend) as session:
        session.apply(spec)
        before = session.counters()
        report = verify(session.namespace, spec, (4, 6))
        untouched = {rule["id"] for rule in session.untouched_rules(before)}
    assert report.ok, report
    assert not {name for name in untouched if "localhost" in name}
    assert {probe.predicted for probe in report.probes if "localhost" in probe.name} == {"dropped"}
    run(namespace, "ip", "rule", "del", *POLICY_RULE.split())
    failed_probes = [probe for probe in verify(namespace, spec, (4, 6)).probes if not probe.ok]
    assert {probe.name.partition(": ")[2] for probe in failed_probes} == {"to the application as the client"}
    assert {(probe.family, probe.observed) for probe in failed_probes} == {(4, "dropped")}


@pytest.mark.slow
def test_verify_detects_exposed_localhost(namespace: Namespace) -> None:
    links.write_sysctl(namespace, ROUTE_LOCALNET, 1)
    report = verify(namespace, LOCALHOST, (4,))
    assert [probe.observed for probe in report.probes if probe.name == "inbound: to localhost"] == ["direct"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_works_with_read_only_proc_sys(pod: Pod, backend: str, mode: str, tmp_path: Path) -> None:
    """/proc/sys is read-only in an init container."""
    file = tmp_path / "pod.yaml"
    file.write_text(
        f"apiVersion: meshnet/v1\nkind: Interception\ninbound: {{mode: {mode}, ports: [80], connectTo: loopback}}\n"
    )
    script = 'mount --bind -o ro /proc/sys /proc/sys && exec "$0" -m meshnet apply "$1" --backend "$2"'
    run(pod.pod, "unshare", "-m", "sh", "-c", script, sys.executable, str(file), backend)
    assert links.read_sysctl(pod.pod, ROUTE_LOCALNET) == "0"
    settings = settings_from_spec(load_text(file.read_text(), file.name))
    with start_application(pod.pod, hosts=list(LOOPBACK.values())), start_sidecar(settings, pod.pod):
        for family in (4, 6):
            with HttpConnection(Endpoints(pod.client, family, POD[family], 80)) as connection:
                assert (connection.connect() or connection.request()) == CLIENT[family]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["REDIRECT", "TPROXY"])
def test_proxy_of_istio_reaches_localhost_without_connect_to(pod: Pod, backend: str, mode: str) -> None:
    flags = ["-m", mode, "-b", "*", "-i", "*", "--original-source"]
    with open_session(pod.pod, backend) as session:
        spec = build_spec(parse_settings(flags, {}), Facts())
        session.apply(spec)
        assert session.changes(spec).empty
    # Only the proxy knows about localhost, as with the defaultEndpoint of a Sidecar resource.
    settings = settings_from_spec(pod_spec(mode.lower(), ports="[80], connectTo: loopback"))
    with start_application(pod.pod, hosts=list(LOOPBACK.values())), start_sidecar(settings, pod.pod):
        for family in (4, 6):
            with HttpConnection(Endpoints(pod.client, family, POD[family], 80)) as connection:
                assert (connection.connect() or connection.request()) == CLIENT[family]
    links.write_sysctl(pod.pod, ROUTE_LOCALNET, 1)
    assert not received(pod, CLIENT[4], "127.0.0.1")
