"""``status`` and ``doctor`` report the faults of real ``sidecar`` and ``unwrap`` processes."""

import contextlib
import os
import signal
import sys

import pytest

import meshnet
from meshnet.host.health import proxies
from meshnet.lab.testbed.process import start
from tests.fake_engine import FakeDocker, container
from tests.netns.rigging.commands import MESHNET
from tests.netns.rigging.processes import resident_in
from tests.netns.rigging.sidecars import workers_of
from tests.netns.rigging.specs import host
from tests.netns.rigging.unwrapping import CLIENT, HOST, LOOPBACK, SENDER, UnwrapSite, exchange, v2
from tests.running import run_command
from tests.waiting import wait_until

BOTH = "--listen [::]:2525 --to 127.0.0.1:25 --to [::1]:25"


@pytest.fixture
def site():
    with UnwrapSite() as site:
        yield site


def health(site):
    with site.host.entered():
        return [(one.state, *(fault.kind for fault in one.faults)) for one in meshnet.status().health]


def findings(site, **options):
    with site.host.entered():
        return {finding.kind for finding in meshnet.doctor(**options)}


def exit_code(site, *arguments):
    return run_command([*MESHNET, *arguments], namespace=site.host).returncode


def attempt(site, address, port, data, *, udp=False):
    sender = site.connect(address, port, udp=udp)
    with contextlib.suppress(ConnectionError):
        sender.send(data)
        if not udp:
            sender.recv(1)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "udp"), [(4, False), (6, False), (4, True), (6, True)])
def test_unwrap_without_its_application(site, family, udp):
    site.unwrap(BOTH + (" --udp" if udp else " --workers 2"))
    assert health(site) == [("healthy",)]
    header = v2(CLIENT[family], 40000, udp=udp)
    attempt(site, HOST[family], 2525, header + b"ping", udp=udp)
    assert health(site) == [("unhealthy", "application-unreachable")]
    application = site.application(LOOPBACK[family], 25, udp=udp)
    assert health(site) == [("healthy",)]
    (exchange if udp else site.talk)(site.connect(HOST[family], 2525, udp=udp), header, application)
    application.close()
    assert health(site) == [("healthy",)]


@pytest.mark.slow
@pytest.mark.parametrize("udp", [False, True])
def test_unwrap_refuses_headers_until_one_is_valid(site, udp):
    site.unwrap(BOTH + " --udp" * udp)
    application = site.application("127.0.0.1", 25, udp=udp)
    for state in (("healthy",), ("healthy",), ("unhealthy", "headers-refused")):
        attempt(site, HOST[4], 2525, b"no header here\r\n", udp=udp)
        assert health(site) == [state]
    (exchange if udp else site.talk)(site.connect(HOST[4], 2525, udp=udp), v2(CLIENT[4], 40000, udp=udp), application)
    for _ in range(3):
        attempt(site, HOST[4], 2525, b"no header here\r\n", udp=udp)
    assert health(site) == [("healthy",)]


@pytest.mark.slow
def test_a_killed_unwrap_of_a_container_shows_on_the_host(site, tmp_path, monkeypatch):
    inner = site.network.add_host()
    resident = site.enter_context(resident_in(inner))
    FakeDocker(tmp_path, monkeypatch).has(container("app", resident.pid))
    prefix = ("env", *(f"{name}={os.environ[name]}" for name in ("PATH", "DOCKER_HOST")))
    proxy = site.unwrap(f"--container app {BOTH}", prefix=prefix)
    assert health(site) == [("healthy",)]
    os.kill(proxy.pid, signal.SIGKILL)
    wait_until(lambda: health(site) == [("stopped", "not-running")])
    assert meshnet.status(pid=resident.pid).has_faults
    assert (exit_code(site, "status"), exit_code(site, "status", "--strict")) == (0, 1)
    assert "unwrap-stopped" in findings(site, save=tmp_path / "saved.json")
    assert "unwrap-stopped" in findings(site, rules=tmp_path / "saved.json", source=SENDER[4], to=f"{HOST[4]}:2525")
    assert "unwrap-stopped" not in findings(site, source=SENDER[4], to=f"{HOST[4]}:80")
    meshnet.remove(pid=resident.pid)
    assert health(site) == []


def start_sidecar(site, tmp_path, inbound):
    path = tmp_path / "pod.yaml"
    path.write_text(f"apiVersion: meshnet/v1\nkind: Interception\noutbound: {{mode: none}}\ninbound: {inbound}\n")
    with site.host.entered():
        meshnet.apply(meshnet.load(path))
    return site.enter_context(start("sidecar", (*MESHNET, "sidecar", str(path)), site.host, timeout=30))


@pytest.mark.slow
def test_a_sidecar_that_does_not_trust_its_balancer(site, tmp_path, monkeypatch):
    sidecar = start_sidecar(site, tmp_path, "{clientAddress: proxy-protocol, trustedPeers: [10.244.0.0/16]}")
    site.application("0.0.0.0", 80)
    for _ in range(3):
        assert health(site) == [("healthy",)]
        attempt(site, HOST[4], 80, v2(CLIENT[4], 40000))
    assert health(site) == [("unhealthy", "headers-refused")]
    assert "proxy-unhealthy" in findings(site) & findings(site, source=SENDER[4], to=f"{HOST[4]}:80")
    monkeypatch.setattr(proxies, "TIMEOUT_SECONDS", 0.2)
    for pid in (sidecar.pid, *workers_of(sidecar)):
        os.kill(pid, signal.SIGSTOP)
        site.callback(os.kill, pid, signal.SIGCONT)
    wait_until(lambda: health(site) == [("unhealthy", "worker-hung")])


@pytest.mark.slow
def test_a_scan_reports_a_stopped_sidecar_once(site, tmp_path):
    sidecar = start_sidecar(site, tmp_path, "{}")
    site.application("0.0.0.0", 80)
    for pid in (sidecar.pid, *workers_of(sidecar)):
        os.kill(pid, signal.SIGSTOP)
        site.callback(os.kill, pid, signal.SIGCONT)
    assert "proxy-unhealthy" in findings(site)
    script = f"""
from meshnet.kube.scan import host, targets
chosen = [target for target in targets.find_targets()[0] if target.inode == {site.host.inode}]
((_, entry, _),) = host._examine_all(chosen, 120)
print(*(problem.kind for problem in entry.checkup.problems if problem.severity == "error"))
"""
    assert run_command([sys.executable, "-c", script], check=True).stdout == "proxy-stalled\n"


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
def test_a_sidecar_whose_application_has_died(site, tmp_path, family):
    start_sidecar(site, tmp_path, "{}")
    application = site.application(HOST[family], 80)
    site.talk(site.connect(HOST[family], 80), b"", application)
    application.close()
    for port, state in ((81, ("healthy",)), (80, ("unhealthy", "application-unreachable"))):
        for _ in range(3):
            with contextlib.suppress(ConnectionError):
                attempt(site, HOST[family], port, b"ping")
        assert health(site) == [state]


@pytest.mark.parametrize(
    ("sender", "kind"), [("containers: [web]", "missing-container"), ("cgroups: [hl-none.service]", "stale-cgroup")]
)
def test_a_rule_that_selects_nothing(site, tmp_path, monkeypatch, sender, kind):
    FakeDocker(tmp_path, monkeypatch)
    spec = host(f"name: jail\nrules: [{{from: {{{sender}}}, action: reject}}]")
    with site.host.entered():
        meshnet.apply(spec)
        status = meshnet.status()
        assert status.ok and status.has_faults
        verification = meshnet.verify(spec)
        assert not verification.ok, str(verification)
    assert kind in findings(site) & findings(site, source="root", to=f"{SENDER[4]}:80")


@pytest.mark.slow
@pytest.mark.parametrize(("family", "mode"), [(4, "tproxy"), (6, "redirect")])
def test_a_sidecar_without_its_udp_application(site, tmp_path, family, mode):
    start_sidecar(site, tmp_path, f"{{mode: {mode}, udpPort: 15007, udpPorts: [53]}}")
    for _ in range(3):
        attempt(site, HOST[family], 53, b"ping", udp=True)
    assert health(site) == [("unhealthy", "application-unreachable")]
    application = site.application(HOST[family], 53, udp=True)
    exchange(site.connect(HOST[family], 53, udp=True), b"", application)
    application.close()
    assert health(site) == [("healthy",)]
