"""Applications that listen on localhost only: the kernel's setting comes and goes with the rules that it needs."""

from __future__ import annotations

import socket
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import links
from meshnet.kernel.netns import namespace_ref
from meshnet.model.cidr import parse_address
from meshnet.model.flow import Flow
from meshnet.model.names import ROUTE_LOCALNET
from meshnet.probe import craft
from meshnet.probe.verify import verify
from meshnet.reconciler.session import Session
from tests.netns.pods import CLIENT, POD
from tests.netns.snapshot import run, snapshot
from tests.netns.specs import pod_spec

if TYPE_CHECKING:
    from pathlib import Path

    from meshnet.kernel.netns import Namespace
    from tests.netns.pods import Pod

BACKENDS = ("iptables-nft", "iptables-legacy", "nftables")
LOCALHOST = pod_spec("tproxy", ports="[80], connectTo: loopback")
SECRET_PORT = 5353


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    return request.param


def session(namespace: Namespace, backend: str) -> Session:
    return Session(namespace_ref(namespace.ref.text), backend)  # type: ignore[arg-type]


@pytest.mark.parametrize("before", ["0", "1"])
def test_the_setting_is_as_before_once_the_rules_are_gone(namespace: Namespace, backend: str, before: str) -> None:
    links.write_sysctl(namespace, ROUTE_LOCALNET, before)
    was = snapshot(namespace)
    for other in (backend, BACKENDS[BACKENDS.index(backend) - 1]):  # the second apply moves the rules
        with session(namespace, other) as here:
            here.apply(LOCALHOST)
            assert here.changes(LOCALHOST).empty
        assert links.read_sysctl(namespace, ROUTE_LOCALNET) == "1"
    with session(namespace, backend) as here:
        here.remove()
    assert snapshot(namespace)["sysctl"] == was["sysctl"]


def test_a_setting_that_somebody_has_turned_off_is_repaired(namespace: Namespace, backend: str) -> None:
    with session(namespace, backend) as here:
        here.apply(LOCALHOST)
        links.write_sysctl(namespace, ROUTE_LOCALNET, 0)
        assert here.changes(LOCALHOST).differences == (f"+ sysctl {ROUTE_LOCALNET}=1",)
        here.apply(LOCALHOST)
        assert links.read_sysctl(namespace, ROUTE_LOCALNET) == "1"
        here.apply(pod_spec("tproxy"))
        assert links.read_sysctl(namespace, ROUTE_LOCALNET) == "0"


def received(pod: Pod, source: str, destination: str) -> bool:
    """Whether a service on all of the pod's addresses gets a datagram from the client's side of the cable."""
    numbers = (parse_address(source)[1], parse_address(destination)[1])
    frame = craft.first_packet(
        Flow("in", 4, "udp", *numbers, SECRET_PORT, "eth0"),
        44444,
        (links.mac_address(pod.client, "eth0"), links.mac_address(pod.pod, "eth0")),
    )
    with pod.pod.entered():
        service = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with pod.client.entered():
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with service, wire:
        service.bind(("", SECRET_PORT))
        service.settimeout(0.3)
        wire.bind(("eth0", 0))
        wire.send(frame)
        try:
            return service.recvfrom(2048)[1][0] == source
        except TimeoutError:
            return False


def test_neighbours_reach_localhost_only_without_the_rules(pod: Pod, backend: str) -> None:
    """With route_localnet, and no rules, the kernel takes packets to 127.0.0.1, and packets that claim to come from
    127.0.0.2."""
    links.write_sysctl(pod.pod, "net.ipv4.conf.eth0.rp_filter", 0)
    links.write_sysctl(pod.pod, "net.ipv4.conf.all.rp_filter", 0)
    spoofed = (CLIENT[4], "127.0.0.1"), ("127.0.0.2", POD[4])
    assert [received(pod, *ends) for ends in spoofed] == [False, False]
    links.write_sysctl(pod.pod, ROUTE_LOCALNET, 1)
    assert [received(pod, *ends) for ends in spoofed] == [True, True]
    with session(pod.pod, backend) as here:
        here.apply(LOCALHOST)
    assert [received(pod, *ends) for ends in spoofed] == [False, False]
    assert received(pod, CLIENT[4], POD[4])


@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_verify_proves_both(namespace: Namespace, backend: str, mode: str) -> None:
    """The client's address arrives at 127.0.0.1, and nobody else does. Without the setting the first is wrong."""
    wanted = pod_spec(mode, ports="[80], connectTo: loopback")
    with session(namespace, backend) as here:
        here.apply(wanted)
        before = here.counters()
        found = verify(here.namespace, wanted, (4, 6))
        untouched = {rule["id"] for rule in here.untouched_rules(before)}
    assert found.ok, found
    assert not {name for name in untouched if "localhost" in name}
    assert {item.predicted for item in found.probes if "localhost" in item.name} == {"dropped"}
    links.write_sysctl(namespace, ROUTE_LOCALNET, 0)
    wrong = [item for item in verify(namespace, wanted, (4, 6)).probes if not item.ok]
    assert {item.name.partition(": ")[2] for item in wrong} == {"to the application as the client"}
    assert {(item.family, item.observed) for item in wrong} == {(4, "dropped")}


def test_verify_shows_neighbours_on_localhost(namespace: Namespace) -> None:
    links.write_sysctl(namespace, ROUTE_LOCALNET, 1)
    found = verify(namespace, LOCALHOST, (4,))
    assert [item.observed for item in found.probes if item.name == "inbound: to localhost"] == ["direct"]


def test_a_read_only_proc_names_the_pods_setting(namespace: Namespace, tmp_path: Path) -> None:
    """As in an init container."""
    file = tmp_path / "pod.yaml"
    file.write_text(
        "apiVersion: meshnet/v1\nkind: Interception\nfamilies: [ipv4]\ninbound: {ports: [80], connectTo: loopback}\n"
    )
    was = snapshot(namespace)
    script = 'mount --bind -o ro /proc/sys /proc/sys && exec "$0" -m meshnet apply "$1"'
    with namespace.entered():
        done = subprocess.run(
            ["unshare", "-m", "sh", "-c", script, sys.executable, str(file)],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert done.returncode == 3, done.stderr
    assert "all changes were rolled back" in done.stderr
    assert f"securityContext.sysctls: [{{name: {ROUTE_LOCALNET}, value: '1'}}]" in done.stderr
    assert f"--allowed-unsafe-sysctls={ROUTE_LOCALNET}" in done.stderr
    assert snapshot(namespace) == was
    run(namespace, "sysctl", "-w", f"{ROUTE_LOCALNET}=1")  # as the kubelet does
    with namespace.entered():
        again = subprocess.run(
            ["unshare", "-m", "sh", "-c", script, sys.executable, str(file)],
            capture_output=True,
            timeout=60,
            check=False,
        )
    assert again.returncode == 0, again.stderr
