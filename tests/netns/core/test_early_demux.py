"""Before Linux 6.7, early demux defeats NAT's cure for the port clash, so meshnet turns it off while a spec needs it.

The tests that ``pretend`` run on any kernel. The others need `make test-kernels` to meet an affected one.
"""

import socket

import pytest

import meshnet
from meshnet.cni.plugin.traffic import treats_traffic_differently
from meshnet.core.kernel import early_demux as sysctl
from meshnet.core.kernel import links
from meshnet.core.kernel.release import EARLY_DEMUX_FIX, linux_version
from meshnet.core.model.errors import ToolError
from meshnet.core.model.names import EARLY_DEMUX
from meshnet.core.reconciler.kernel_support import early_demux
from meshnet.host.user_files import parse_spec
from meshnet.probe.checks.clashing_clients import BACKEND_PROBE, REDIRECT_PROBE
from meshnet.service.watch.readings import Interest, survey
from tests.netns.rigging.clash import FRONT_PROXIES, Proxy, session
from tests.netns.rigging.sites import ANY, BACKENDS, CLIENT, HOST, UPLINK, every_backend
from tests.netns.rigging.sites import site as site
from tests.netns.rigging.snapshot import snapshot


def load(fields, kind="Interception"):
    return parse_spec(f"apiVersion: meshnet/v1\nkind: {kind}\n{fields}", "spec")


FRONT = load("routing: {returnPath: true}", "Host")
GATEWAY = load("name: lan\nrules: [{from: {interfaces: [lan0]}, action: redirect, port: 15006}]", "Host")
REDIRECT = load("inbound: {mode: redirect}")
UNAFFECTED = {
    "tproxy": load("inbound: {mode: tproxy}"),
    "istio": load("profile: istio\ninbound: {mode: redirect, originalSource: false}"),
    "outbound": load("rules: [{from: {users: [1000]}, action: redirect, port: 12345}]", "Host"),
}


def where(site):
    return {"netns": f"/proc/self/fd/{site.host.fd}", "backend": site.backend}


def setting(site):
    return int(links.read_sysctl(site.host, EARLY_DEMUX))


@pytest.fixture
def pretend(monkeypatch):
    """Make meshnet take the kernel for an affected one."""
    monkeypatch.setattr("meshnet.core.reconciler.session.linux_version", lambda: (6, 1))
    monkeypatch.setattr("meshnet.api.verify_stages.probes.linux_version", lambda: (6, 1))
    monkeypatch.setattr(early_demux, "_has_fix", False)


def redirected_twice(site, family):
    """Connect from one port to two of the host's addresses, and return whether both connections arrive."""
    listener = site.socket(site.host, ANY[family], 15006, socket.SOCK_STREAM)
    listener.listen()
    listener.settimeout(2)
    try:
        for address in (HOST[family], UPLINK[family]):
            client = site.socket(site.client, CLIENT[family], 2000, socket.SOCK_STREAM)
            client.setblocking(False)
            client.connect_ex((address, 8080))
            site.stack.enter_context(listener.accept()[0])
    except TimeoutError:
        return False
    return True


@pytest.mark.parametrize("site", [*BACKENDS, "libiptc"], indirect=True)
def test_trial_agrees_with_real_connections(site, monkeypatch):
    monkeypatch.setattr(early_demux, "_has_fix", None)
    with session(site) as opened:
        has_fix = early_demux.kernel_has_fix(opened.kernel, site.backend)
        opened.apply(REDIRECT)
    assert setting(site) == has_fix
    site.sysctl("ipv4/ip_early_demux", 1)
    assert has_fix is redirected_twice(site, 4)
    assert has_fix or linux_version() < EARLY_DEMUX_FIX


@every_backend
@pytest.mark.parametrize("family", [4, 6])
def test_redirect_to_two_addresses(site, family):
    meshnet.apply(REDIRECT, **where(site))
    assert redirected_twice(site, family)


@pytest.mark.parametrize("family", [4, 6])
def test_direct_datagrams_reach_a_backend_that_is_connected_to_the_proxy(site, family):
    meshnet.apply(FRONT, **where(site))
    proxy = Proxy(site, FRONT_PROXIES["local-backend"], family)
    with site.host.entered():
        listener, connected = (socket.socket(proxy.listener.family, socket.SOCK_DGRAM) for _ in range(2))
    for sock, address in ((listener, ANY[family]), (connected, HOST[family])):
        site.stack.enter_context(sock).setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.settimeout(8)
        sock.bind((address, 8080))
    proxy.borrow(2000, socket.SOCK_DGRAM).sendto(b"proxy", (HOST[family], 8080))
    connected.connect(connected.recvfrom(99)[1])
    site.socket(site.client, CLIENT[family], 2000).sendto(b"direct", (HOST[family], 8080))
    assert listener.recv(99) == b"direct"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("spec", "probe"), [(FRONT, BACKEND_PROBE), (REDIRECT, REDIRECT_PROBE), (GATEWAY, REDIRECT_PROBE)]
)
def test_verify_probes_the_clash(site, spec, probe, monkeypatch):
    monkeypatch.setattr("meshnet.api.verify_stages.probes.linux_version", lambda: (6, 1))
    meshnet.apply(spec, **where(site))
    result = meshnet.verify(spec, **where(site))
    assert result.ok and [one.family for one in result.probes if one.name == probe] == [4, 6], result
    if not setting(site):
        site.sysctl("ipv4/ip_early_demux", 1)
        result = meshnet.verify(spec, **where(site))
        assert [one.name for one in result.probes if not one.ok] == [probe, probe]
        assert any(f"{EARLY_DEMUX}=0" in notice for notice in result.notices)


@pytest.mark.quick_cases(1)
@every_backend
@pytest.mark.parametrize("spec", [FRONT, GATEWAY, REDIRECT], ids=["front", "gateway", "redirect"])
@pytest.mark.parametrize("original", [0, 1])
def test_remove_restores_the_setting(site, pretend, spec, original):
    site.sysctl("ipv4/ip_early_demux", original)
    before = snapshot(site.host)
    assert (f"+ sysctl {EARLY_DEMUX}=0" in str(meshnet.apply(spec, **where(site)))) == original
    assert setting(site) == 0 and not meshnet.diff(spec, **where(site))
    meshnet.remove(**where(site))
    assert setting(site) == original and snapshot(site.host) == before


@pytest.mark.slow
def test_it_stays_off_until_the_last_spec_goes(site, pretend):
    for spec in (FRONT, GATEWAY):
        meshnet.apply(spec, **where(site))
    meshnet.remove(name=FRONT.name, **where(site))
    assert setting(site) == 0
    meshnet.apply(UNAFFECTED["outbound"], **where(site))
    meshnet.remove(name=GATEWAY.name, **where(site))
    assert setting(site) == 1


def test_turning_it_on_is_drift_but_no_reason_to_repair_a_pod(site, pretend):
    meshnet.apply(REDIRECT, **where(site))
    site.sysctl("ipv4/ip_early_demux", 1)
    assert str(meshnet.diff(REDIRECT, **where(site))) == f"+ sysctl {EARLY_DEMUX}=0"
    with session(site) as opened:
        assert not treats_traffic_differently(opened, REDIRECT)
    meshnet.apply(REDIRECT, **where(site))
    assert setting(site) == 0


def test_watch_reads_the_setting(site):
    def readings():
        return survey(site.host, Interest(("default",), site.backend), {}, lambda subject: subject.source == "files")

    before = readings()
    site.sysctl("ipv4/ip_early_demux", 0)
    changed = [subject.name for subject, reading in readings().items() if reading != before[subject]]
    assert changed == [f"the sysctl {EARLY_DEMUX}"]


@pytest.mark.parametrize("name", UNAFFECTED)
def test_other_specs_leave_it_alone(site, pretend, name):
    assert not any(EARLY_DEMUX in text for text in meshnet.apply(UNAFFECTED[name], **where(site)).warnings)
    assert setting(site) == 1


def test_backported_fix_needs_no_setting(site, pretend, monkeypatch):
    monkeypatch.setattr(early_demux, "_has_fix", True)
    meshnet.apply(FRONT, **where(site))
    assert setting(site) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(UNAFFECTED["tproxy"], REDIRECT), (REDIRECT, UNAFFECTED["tproxy"])])
def test_rollback_restores_the_setting(site, pretend, monkeypatch, first, second):
    meshnet.apply(first, **where(site))
    before = setting(site), snapshot(site.host)

    def fail(*_):
        raise ToolError("failed after the last step")

    monkeypatch.setattr("meshnet.core.reconciler.apply._delete_stale_udp_entries", fail)
    with pytest.raises(ToolError, match="rolled back"):
        meshnet.apply(second, **where(site))
    assert (setting(site), snapshot(site.host)) == before


def test_read_only_setting_is_a_warning_until_somebody_else_sets_it(site, pretend, monkeypatch):
    monkeypatch.setattr(sysctl, "is_writable", lambda: False)
    (warning,) = (text for text in meshnet.apply(REDIRECT, **where(site)).warnings if EARLY_DEMUX in text)
    assert "securityContext.sysctls" in warning and setting(site) == 1 and not meshnet.diff(REDIRECT, **where(site))
    site.sysctl("ipv4/ip_early_demux", 0)
    changes = meshnet.apply(REDIRECT, **where(site))
    assert not changes and not any(EARLY_DEMUX in text for text in changes.warnings)
