"""Named specs coexist, and the store and the rules change together."""

import pwd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

import meshnet
from meshnet.core.kernel import cgroups, netns, netns_life
from meshnet.core.model.errors import ToolError
from meshnet.core.reconciler.kernel_access import KernelAccess
from meshnet.core.reconciler.session import Session
from meshnet.host import store
from tests.netns.rigging import commands, landing
from tests.netns.rigging.landing import Listeners, connect_from
from tests.netns.rigging.pods import REMOTE
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import host, spec
from tests.waiting import wait_until

BACKENDS = ("nftables", "iptables-nft", "iptables-legacy", pytest.param("libiptc", marks=pytest.mark.slow))
JAIL = "name: jail\nrules: [{from: {users: [2001]}, action: reject}]\n"
WEB = "name: web\nrules: [{from: {users: [2002]}, action: redirect, port: 12346}]\n"
POD = "name: pod\ninbound: {mode: none}\noutbound: {users: [2003]}\n"
HEAD = "apiVersion: meshnet/v1\nkind: Host\n"


@pytest.fixture
def outcomes(pod, monkeypatch):
    """Return a function that tells who answers the users of JAIL, WEB and POD, in both families."""
    monkeypatch.setattr(landing, "TIMEOUT_SECONDS", 0.7)
    servers = Listeners()
    for family in (4, 6):
        servers.tcp(pod.client, "server", family, 80)
        servers.tcp(pod.pod, "web", family, 12346)
        servers.tcp(pod.pod, "pod", family, 15001)
    servers.start()

    def ask():
        ipv4, ipv6 = (
            [connect_from(pod.pod, one, REMOTE[one], 80, uid=uid)[0] for uid in (2001, 2002, 2003)] for one in (4, 6)
        )
        assert ipv4 == ipv6
        return ipv4

    yield ask
    servers.stop()


def names(pod):
    return [entry.name for entry in store.read_store(pod.pod).specs]


def state(pod):
    """The file may be a dead namespace's, which any apply can delete, so its bytes count only if it is damaged."""
    try:
        return snapshot(pod.pod), store.read_store(pod.pod)
    except meshnet.StoreError:
        return snapshot(pod.pod), store.read_bytes(pod.pod)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_specs_come_and_go_by_name(pod, outcomes, backend):
    meshnet.apply(host(JAIL), netns=pod.name, backend=backend)
    assert not any("jail" in line.entry for line in meshnet.diff(host(WEB), netns=pod.name) if not line.missing)
    assert meshnet.apply(host(WEB), netns=pod.name).backend == backend
    changes = meshnet.apply(spec(POD), netns=pod.name)
    assert [line.partition(":")[0] for line in changes.summary] == names(pod) == ["jail", "pod", "web"]
    assert outcomes() == ["refused", "web", "pod"]
    assert not meshnet.diff(host(JAIL), netns=pod.name) and not meshnet.apply(host(WEB), netns=pod.name)
    assert meshnet.remove(netns=pod.name, name="web", dry_run=True) and "web" in names(pod)
    meshnet.remove(netns=pod.name, name="web")
    assert outcomes() == ["refused", "server", "pod"]
    meshnet.remove(netns=pod.name)
    assert outcomes() == ["server"] * 3 and not store.store_path(pod.pod).exists()


def test_an_interception_replaces_the_last_one_and_says_so(pod, outcomes):
    assert meshnet.apply(host(JAIL), netns=pod.name).backend == "nftables"
    meshnet.apply(spec(POD), netns=pod.name)
    (warning,) = meshnet.apply(spec("name: front\nrouting: {returnPath: true}\n"), netns=pod.name).warnings
    assert "replaces the Interception pod" in warning and outcomes() == ["refused", "server", "server"]


def test_refusals_change_nothing(pod):
    meshnet.apply(host(JAIL), netns=pod.name)
    meshnet.apply(spec(POD), netns=pod.name)
    before = state(pod)
    with pytest.raises(meshnet.UsageError, match="no spec named lan") as error:
        meshnet.remove(netns=pod.name, name="lan")
    assert error.value.hint == "use one of jail, pod"
    for dry_run in (False, True):
        with pytest.raises(meshnet.UsageError, match="cannot drain only jail"):
            meshnet.remove(netns=pod.name, name="jail", drain=1, dry_run=dry_run)
    for other in (host(JAIL.replace("jail", "pod")), spec("name: jail\n")):
        with pytest.raises(meshnet.UsageError, match="is taken"):
            meshnet.apply(other, netns=pod.name)
    with pytest.raises(meshnet.SpecError, match="pod"):
        meshnet.apply(host(WEB.replace("2002", "2003")), netns=pod.name)
    assert state(pod) == before


def test_a_flush_and_a_deleted_user_or_file_lose_nothing(pod, outcomes, tmp_path, monkeypatch):
    (tmp_path / "list.txt").write_text("203.0.113.0/24\n2001:db8:1::/64\n")
    (tmp_path / "jail.yaml").write_text(
        HEAD + "name: jail\nrules: [{from: {users: [gone]}, to: {files: [list.txt]}, action: reject}]\n"
    )
    monkeypatch.chdir(tmp_path)
    with mock.patch.object(pwd, "getpwnam", return_value=mock.Mock(pw_uid=2001)):
        meshnet.apply("jail.yaml", netns=pod.name)
    for path in tmp_path.iterdir():
        path.unlink()
    run(pod.pod, "nft", "flush", "ruleset")
    meshnet.apply(host(WEB), netns=pod.name)
    assert outcomes() == ["refused", "web", "server"]
    assert [entry.path for entry in store.read_store(pod.pod).specs] == [str(tmp_path / "jail.yaml"), ""]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("text", ["", POD, "routing: {returnPath: true}\n", "profile: istio\n"])
def test_rules_from_another_program_are_not_deleted(pod, backend, text):
    with Session(pod.pod.ref, backend) as session:
        session.apply(spec(text))
    before = state(pod)
    for dry_run in (False, True):
        with pytest.raises(meshnet.StoreError, match="belong to no stored spec"):
            meshnet.apply(host(JAIL), netns=pod.name, dry_run=dry_run)
    assert "would refuse" in meshnet.diff(host(JAIL), netns=pod.name).warnings[0] and state(pod) == before
    assert not meshnet.apply(spec(text), netns=pod.name, backend=backend)
    if "istio" not in text:
        assert meshnet.apply(host(JAIL), netns=pod.name).backend == backend


@pytest.mark.parametrize("backend", BACKENDS)
def test_unknown_rules_with_the_same_ids_are_adopted_only_if_equal(pod, backend):
    text = "routing: {replyVia: [10.77.0.1], replyPorts: [80]}\n"
    with Session(pod.pod.ref, backend) as session:
        session.apply(host(text))
    with pytest.raises(meshnet.StoreError):
        meshnet.apply(host(text.replace("80", "81")), netns=pod.name)
    meshnet.apply(host(text), netns=pod.name)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_lost_store(pod, outcomes, backend):
    meshnet.apply(host(WEB.replace("web", "jail")), netns=pod.name, backend=backend)
    store.store_path(pod.pod).unlink()
    for other in (host(WEB), spec(POD)):
        with pytest.raises(meshnet.StoreError, match="rules of the Host spec jail"):
            meshnet.apply(other, netns=pod.name)
    meshnet.apply(host(JAIL), netns=pod.name)
    meshnet.apply(spec(POD), netns=pod.name)
    store.store_path(pod.pod).unlink()
    with pytest.raises(meshnet.StoreError):
        meshnet.apply(host(JAIL), netns=pod.name)
    assert outcomes() == ["refused", "server", "pod"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: b"", "damaged"),
        (lambda data: data[:-40], "damaged"),
        (lambda data: data.replace(b"reject", b"teleport"), "damaged"),
        (lambda data: data.replace(b'"meshnet_store": 1', b'"meshnet_store": 3'), "has version 3"),
    ],
)
def test_an_unknown_store_allows_only_removal(pod, damage, message):
    meshnet.apply(host(JAIL), netns=pod.name)
    path = store.store_path(pod.pod)
    path.write_bytes(damage(path.read_bytes()))
    before = state(pod)
    for call in (meshnet.apply, meshnet.diff):
        with pytest.raises(meshnet.StoreError, match=message):
            call(spec(POD), netns=pod.name)
    with pytest.raises(meshnet.StoreError, match=message):
        meshnet.remove(netns=pod.name, name="jail")
    assert state(pod) == before
    assert meshnet.remove(netns=pod.name) and not path.exists()


@pytest.mark.parametrize("has_cookies", [True, False])
def test_a_new_namespace_with_the_same_inode_inherits_nothing(pods, monkeypatch, has_cookies):
    if not has_cookies:
        monkeypatch.setattr(netns_life, "cookie", lambda _: 0)
    old, new = pods(), pods()
    meshnet.apply(host(JAIL), netns=old.name)
    store.store_path(new.pod).write_bytes(store.read_bytes(old.pod))
    meshnet.apply(host(WEB), netns=new.name)
    assert (names(old), names(new)) == (["jail"], ["web"])


def test_a_damaged_file_of_an_earlier_namespace_is_ignored(pod, monkeypatch):
    meshnet.apply(host(JAIL), netns=pod.name)
    path = store.store_path(pod.pod)
    meshnet.remove(netns=pod.name)
    path.write_bytes(b"")
    monkeypatch.setattr(netns_life, "cookie", lambda _: 2**60)  # the next namespace with this inode number
    meshnet.apply(host(WEB), netns=pod.name)
    assert names(pod) == ["web"]
    path.unlink()


@pytest.mark.parametrize("has_handles", [True, False])
def test_only_dead_namespaces_are_forgotten(pod, monkeypatch, tmp_path, has_handles):
    monkeypatch.setattr(store, "DIRECTORY", tmp_path / "specs")  # other tests reuse the numbers of dead namespaces
    if not (has_handles and netns_life.handle(pod.pod) and netns_life.sees_all_namespaces()):
        monkeypatch.setattr(netns_life, "handle", lambda _: b"")
        monkeypatch.setattr(netns_life, "_processes", lambda: [Path("/proc/self")])
    meshnet.apply(host(JAIL), netns=pod.name)
    with netns.create_anonymous() as held:
        meshnet.apply(host(JAIL), netns=held.fd_ref.text)
        store.forget_dead_namespaces()
        assert store.read_store(held).specs
        path = store.store_path(held)

    def is_forgotten():
        store.forget_dead_namespaces()
        return not path.exists()

    wait_until(is_forgotten)
    assert names(pod)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--map-root-user", "--pid --fork --mount-proc"])
def test_a_container_that_shares_the_store_forgets_no_other_namespace(pod, options):
    meshnet.apply(host(JAIL), netns=pod.name)
    assert commands.meshnet("remove", prefix=("unshare", "--net", *options.split())).code == 0 and names(pod)


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["rules", "draft", "commit"])
def test_rules_and_store_agree_after_a_failure(pod, failing):
    meshnet.apply(host(JAIL), netns=pod.name)
    before, run_steps, failures = state(pod), KernelAccess.run_steps, iter([True])

    def fail_afterwards(self, steps):
        run_steps(self, steps)
        if next(failures, False):
            raise ToolError("refused")

    patch = {
        "rules": mock.patch.object(KernelAccess, "run_steps", fail_afterwards),
        "draft": mock.patch("os.fsync", side_effect=OSError(28, "No space left on device")),
        "commit": mock.patch("pathlib.Path.replace", side_effect=OSError(5, "Input/output error")),
    }[failing]
    with patch, pytest.raises(meshnet.MeshnetError):
        meshnet.apply(host(WEB), netns=pod.name)
    assert state(pod) == before and not store.store_path(pod.pod).with_suffix(".new").exists()


@pytest.mark.slow
def test_a_rollback_restores_the_store(pod):
    meshnet.apply(host(JAIL), netns=pod.name)
    before = state(pod)
    meshnet.apply(host(WEB), netns=pod.name, confirm_within=30)
    with pytest.raises(meshnet.BusyError):
        meshnet.remove(netns=pod.name, name="jail")
    assert names(pod) == ["jail", "web"] and meshnet.confirm(netns=pod.name, reject=True)
    assert state(pod) == before


@pytest.mark.slow
def test_concurrent_applies_both_survive(pod, outcomes):
    with ThreadPoolExecutor() as pool:
        results = list(
            pool.map(lambda text: commands.meshnet("apply", "-", "--netns", pod.name, text=HEAD + text), (JAIL, WEB))
        )
    assert [result.code for result in results] == [0, 0] and outcomes() == ["refused", "web", "server"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Host", "Interception"])
def test_read_only_run(pod, kind):
    prefix = ("nsenter", f"--net=/run/netns/{pod.name}", "unshare", "--mount", "sh", "-ec")
    prefix += ('mount -t tmpfs -o ro none /run; exec "$@"', "sh")
    text = f"apiVersion: meshnet/v1\nkind: {kind}\n" + (JAIL if kind == "Host" else POD)
    result = commands.meshnet("apply", "-", "-o", "json", text=text, prefix=prefix)
    assert result.code == 0 and result.data["changed"]
    assert ["not stored" in warning for warning in result.data["warnings"]] == [True] * (kind == "Host")


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_ipv6_is_covered_while_it_is_disabled(namespace, backend):
    run(namespace, "sysctl", "net.ipv6.conf.all.disable_ipv6=1")
    text = JAIL.replace("}]", "}, {from: {users: [2002]}, action: tproxy, port: 12345}]")
    options = {"netns": namespace.ref.text, "backend": backend}
    assert "IPv6 is disabled" in meshnet.apply(host(text), **options).notices[0]
    assert not meshnet.diff(host(text), **options)
    run(namespace, "sysctl", "net.ipv6.conf.all.disable_ipv6=0")
    assert all(line.entry.startswith("ip -6") for line in meshnet.diff(host(text), **options))
    run(namespace, "ip", "link", "add", "wan", "up", "type", "veth", "peer", "name", "far")
    run(namespace, "ip", "addr", "add", "fd77::2/64", "dev", "wan", "nodad")
    assert connect_from(namespace, 6, "fd77::1", 80, uid=2001)[0] == "refused"


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_lost_cgroup_or_link_blocks_no_other_spec(pod, outcomes, backend):
    cgroup = Path(cgroups.directory(pod.name))
    pod.add_second_network()
    meshnet.apply(
        host("name: back\nrouting: {replyVia: [10.78.0.1], replyPorts: [80]}"), netns=pod.name, backend=backend
    )
    cgroup.mkdir()
    try:
        meshnet.apply(spec(f"inbound: {{mode: none}}\noutbound: {{cgroups: [{pod.name}]}}"), netns=pod.name)
    finally:
        cgroup.rmdir()
    run(pod.pod, "ip", "link", "set", "eth1", "down")
    warnings = meshnet.apply(host(JAIL), netns=pod.name).warnings
    assert sum("is left out" in warning for warning in warnings) == 2 and outcomes() == ["refused", "server", "server"]
    run(pod.pod, "ip", "link", "set", "eth1", "up")
    meshnet.remove(netns=pod.name, name="default")
    assert "via 10.78.0.1" in run(pod.pod, "ip", "route", "show", "table", "134")


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_drain_forgets_the_specs_at_once(pod, outcomes, backend):
    meshnet.apply(host(WEB), netns=pod.name, backend=backend)
    meshnet.apply(host(JAIL), netns=pod.name)
    with mock.patch("meshnet.host.drain._count_open", return_value=1):
        assert meshnet.remove(netns=pod.name, drain=0).left_open
    assert outcomes() == ["server"] * 3 and not names(pod)
    meshnet.apply(host(JAIL), netns=pod.name)
    assert outcomes() == ["refused", "server", "server"]
    assert meshnet.remove(netns=pod.name, name="jail", drain=1) and not store.store_path(pod.pod).exists()


@pytest.mark.slow
def test_an_unprivileged_user_applies_without_the_store():
    prefix = (*commands.as_user(2001), "unshare", "--map-root-user", "unshare", "--net")
    text = HEAD.replace("Host", "Interception") + "sidecar: {uids: [0], gids: [0]}\n"
    result = commands.meshnet("apply", "-", "-o", "json", text=text, prefix=prefix)
    assert (result.code, result.data["changed"]) == (0, True)
    assert all(warning.startswith("sidecar.") for warning in result.data["warnings"])  # only root's ids are mapped
