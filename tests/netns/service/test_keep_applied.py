"""``meshnet watch`` beside other programs, judged by real connections. tests/systems/check_hosts.py adds systemd."""

import os
import signal
from pathlib import Path

import pytest

import meshnet
from meshnet.core.kernel import cgroups
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.host.store import read_store, store_path
from tests.netns.rigging import commands
from tests.netns.rigging.landing import Listeners, connect_from
from tests.netns.rigging.pods import CLIENT, ELSEWHERE, POD, REMOTE
from tests.netns.rigging.shell import run, sh
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import host, spec
from tests.netns.rigging.watching import Watch
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

HEAD = "apiVersion: meshnet/v1\nkind: Host\n"
JAIL = """name: jail
rules:
- {from: {users: [1000]}, action: tproxy, port: 15001}
- {from: {users: [1001]}, action: reject}
"""
LISTED = "name: listed\nrules: [{from: {users: [1002]}, to: {files: [list.txt]}, action: reject}]\n"
PROXY, DIRECT, REFUSED = {"proxy"}, {"remote"}, {"refused"}
DAMAGE = {
    "nftables": ["nft flush ruleset", "nft flush chain inet meshnet filter_out"],
    "iptables-nft": ["nft flush ruleset", "ip6tables-nft -F", "iptables-nft -t mangle -I OUTPUT -j ACCEPT"],
    "iptables-legacy": ["ip6tables-legacy -w -F", "iptables-legacy -w -t mangle -I OUTPUT -j ACCEPT"],
}


def rejecting(name, uid):
    return f"{HEAD}name: {name}\nrules: [{{from: {{users: [{uid}]}}, action: reject}}]\n"


@pytest.fixture(autouse=True)
def listeners(pod):
    servers = Listeners()
    for family in (4, 6):
        servers.tcp(pod.client, "remote", family, 80)
        servers.tcp(pod.pod, "proxy", family, 15001, transparent=True)
    servers.start()
    yield servers
    servers.stop()


@pytest.fixture
def start(pod):
    watches = []

    def start_watch(*options, until="watching"):
        watches.append(watch := Watch("--netns", pod.name, *options))
        watch.expect(until)
        return watch

    yield start_watch
    for watch in watches:
        watch.stop()


def landing(pod, uid, addresses=REMOTE):
    return {connect_from(pod.pod, family, address, 80, uid=uid)[0] for family, address in addresses.items()}


def stored_names(pod):
    return [entry.name for entry in read_store(pod.pod).specs]


@pytest.mark.parametrize("backend", DAMAGE)
def test_repairs(pod, start, backend):
    meshnet.apply(host(JAIL), netns=pod.name, backend=backend)
    watch = start()
    for script in (*DAMAGE[backend], "ip rule del pref 109", "ip -6 route flush table 133"):
        sh(pod.pod, script)
        assert "changed" in watch.expect("repaired")["causes"][0], script
        assert (landing(pod, 1000), landing(pod, 1001), landing(pod, 0)) == (PROXY, REFUSED, DIRECT), script
    assert not watch.rest()
    before = snapshot(pod.pod)
    assert watch.stop() == 0 and snapshot(pod.pod) == before


def test_apply_and_remove_beside_it(pod, start):
    before = snapshot(pod.pod)
    watch = start()
    meshnet.apply(host(JAIL), netns=pod.name)
    saved = sh(pod.pod, "nft list ruleset")
    meshnet.apply(host(rejecting("other", 1002).removeprefix(HEAD)), netns=pod.name)
    meshnet.remove(netns=pod.name, name="jail")
    meshnet.apply(host(JAIL), netns=pod.name, confirm_within=600)
    assert not watch.rest()
    sh(pod.pod, "nft flush ruleset")
    assert "nft (pid " in watch.expect("repaired")["causes"][0] and landing(pod, 1001) == REFUSED
    meshnet.confirm(netns=pod.name, reject=True)
    assert not watch.rest() and landing(pod, 1001) == DIRECT
    run(pod.pod, "nft", "-f", "-", text=f"flush ruleset\n{saved}")  # a firewall that was saved with the removed spec
    watch.expect("repaired")
    assert (landing(pod, 1001), landing(pod, 1002)) == (DIRECT, REFUSED)
    meshnet.remove(netns=pod.name)
    assert not watch.rest() and snapshot(pod.pod) == before


def test_late_ipv6(pod, start):
    sh(pod.pod, "sysctl -qw net.ipv6.conf.all.disable_ipv6=1")
    meshnet.apply(spec("inbound: {mode: none}\noutbound: {users: [1003], otherwise: reject}\n"), netns=pod.name)
    meshnet.apply(host(JAIL), netns=pod.name)
    watch = start()
    watch.process.send_signal(signal.SIGSTOP)
    sh(pod.pod, f"sysctl -qw net.ipv6.conf.all.disable_ipv6=0; ip addr add {POD[6]}/64 dev eth0 nodad")
    sh(pod.pod, f"ip route add default via {CLIENT[6]}")
    watch.process.send_signal(signal.SIGCONT)
    assert "the IPv6 addresses changed" in watch.expect("repaired")["causes"]
    assert landing(pod, 1000) == landing(pod, 1003) == PROXY


@pytest.mark.slow
def test_a_vpn_that_starts_later(pod, start):
    meshnet.apply(host(JAIL), netns=pod.name)
    watch = start()

    def await_repair():
        watch.expect("repaired", "VPN")
        while not meshnet.status(netns=pod.name).ok:
            watch.expect("repaired")

    for _ in range(2):  # the second time is a restart
        steps = ["route replace default dev eth0 table 51820", "rule add not fwmark 51820 table 51820"]
        steps.append("rule add table main suppress_prefixlength 0")
        sh(pod.pod, "".join(f"ip -4 {step}; ip -6 {step};" for step in steps))
        await_repair()
        assert landing(pod, 1000) == PROXY
        sh(pod.pod, "for f in 4 6; do ip -$f rule del table 51820; ip -$f rule del suppress_prefixlength 0; done")
        await_repair()


def test_links(pod, start):
    text = f"routing: {{returnPath: true, replyVia: [{CLIENT[4]}], replyPorts: [8080]}}\n"
    meshnet.apply(host(text), netns=pod.name)
    watch = start()
    sh(pod.pod, "ip link set eth0 down")
    watch.expect("warning", "replyVia")
    sh(pod.pod, "ip link set eth0 up")
    watch.expect("repaired", f"the link to {CLIENT[4]}")
    assert f"via {CLIENT[4]}" in sh(pod.pod, f"ip route get {REMOTE[4]} ipproto tcp sport 8080")
    sh(pod.pod, "ip link add late0 type veth peer name late1; sysctl -qw net.ipv4.conf.late0.route_localnet=1")
    assert not watch.rest() and not meshnet.diff(host(text), netns=pod.name)


@pytest.mark.needs("cgroup v2")
@pytest.mark.parametrize("backend", ["nftables", "iptables-legacy"])
def test_late_and_recreated_cgroup(pod, start, backend):
    path = f"meshnet-test-{os.getpid()}.slice/a.service"
    directory = Path(cgroups.directory(path))
    rules = f"rules: [{{from: {{cgroups: [{path}]}}, action: redirect, port: 15001}}]\n"
    meshnet.apply(host(rules), netns=pod.name, backend=backend)
    watch = start()
    tables = sh(pod.pod, "nft -a list ruleset | grep ^table || true")
    script = f"echo $$ >{directory}/cgroup.procs; read name _ </dev/tcp/{REMOTE[4]}/80; echo $name"
    for _ in range(2):
        directory.mkdir(parents=True)
        try:
            watch.expect("repaired", f"the cgroup {path}")
            assert run(pod.pod, "bash", "-ec", script) == "proxy\n" and landing(pod, 0) == DIRECT
        finally:
            directory.rmdir()
            directory.parent.rmdir()
        watch.expect("repaired", f"the cgroup {path}")
    assert sh(pod.pod, "nft -a list ruleset | grep ^table || true") == tables, "a new table would let packets pass"


def test_lists(pod, start, tmp_path):
    def write(addresses):
        return "".join(f"{address}\n" for address in addresses.values())

    (tmp_path / "spec.yaml").write_text(HEAD + LISTED)
    (file := tmp_path / "list.txt").write_text(write(REMOTE))
    meshnet.apply(tmp_path / "spec.yaml", netns=pod.name)
    watch = start()
    for change, problem in (
        (lambda: file.write_text("10.0.0.0/8\n10.1."), "list.txt:2"),
        (lambda: file.write_text(""), "empty"),
        (file.unlink, "No such file"),
    ):
        change()
        watch.expect("warning", problem)
    with file.open("w") as stream:
        print("10.0.0.0/8", file=stream, flush=True)
        watch.expect("warning", "still open")
        sh(pod.pod, "nft flush ruleset")
        watch.expect("repaired")
        assert landing(pod, 1002) == REFUSED
        stream.write(write(ELSEWHERE))
    watch.expect("applied", "reloaded")
    assert (landing(pod, 1002), landing(pod, 1002, ELSEWHERE)) == (DIRECT, REFUSED)
    assert read_store(pod.pod).specs[0].spec.rules[0].to.files[0].count == 3 and not watch.rest()


def test_flushed_ipset(pod, start, tmp_path):
    (tmp_path / "spec.yaml").write_text(HEAD + LISTED)
    (tmp_path / "list.txt").write_text("".join(f"11.{n}.0.0/24\n" for n in range(200)) + REMOTE[4])
    meshnet.apply(tmp_path / "spec.yaml", netns=pod.name, backend="iptables-nft")
    watch = start()
    sh(pod.pod, "ipset flush")
    watch.expect("repaired", "ipsets")
    assert landing(pod, 1002, {4: REMOTE[4]}) == REFUSED


@pytest.mark.parametrize(
    ("script", "subject"),
    [
        ("ipset flush", "the ipsets"),
        ("iptables-legacy -w -F", "the iptables-legacy rules"),
        ("ip rule del pref 109", "the routes or policy rules"),
    ],
)
def test_damage_just_before_a_check_is_among_its_causes(pod, start, tmp_path, script, subject):
    (tmp_path / "spec.yaml").write_text(HEAD + LISTED)
    (file := tmp_path / "list.txt").write_text("".join(f"11.{n}.0.0/24\n" for n in range(200)))
    for one in (tmp_path / "spec.yaml", host(JAIL)):
        meshnet.apply(one, netns=pod.name, backend="iptables-legacy")
    watch = start()
    assert not watch.rest()
    with NamespaceLock(pod.pod):  # holds up the check that the list asks for
        file.touch()
        assert not watch.rest(1)
        sh(pod.pod, script)
    assert f"{subject} changed" in watch.expect("repaired")["causes"]


def test_overrun(pod, start):
    meshnet.apply(host(JAIL), netns=pod.name)
    watch = start()
    watch.process.send_signal(signal.SIGSTOP)
    elements = ", ".join(f"11.{n >> 8}.{n & 255}.1" for n in range(60_000))
    run(pod.pod, "nft", "-f", "-", text=f"table ip other {{ set s {{ type ipv4_addr; elements = {{{elements}}}; }}; }}")
    run(
        pod.pod,
        "ip",
        "-batch",
        "-",
        text="".join(f"route add 11.{n >> 8}.{n & 255}.0/24 dev lo\n" for n in range(9999)),
    )
    sh(pod.pod, "nft delete table inet meshnet; ip rule del pref 109")
    watch.process.send_signal(signal.SIGCONT)
    assert "too many nftables events to read" in watch.expect("repaired")["causes"]
    assert (landing(pod, 1000), landing(pod, 1001)) == (PROXY, REFUSED)


def test_damaged_store_changes_nothing(pod, start):
    meshnet.apply(host(JAIL), netns=pod.name)
    watch, before, data = start(), snapshot(pod.pod), store_path(pod.pod).read_bytes()
    store_path(pod.pod).write_bytes(data[:-20])
    watch.expect("error", "damaged")
    assert not watch.rest(1) and snapshot(pod.pod) == before
    sh(pod.pod, "nft flush ruleset")
    store_path(pod.pod).write_bytes(data)
    watch.expect("repaired")


def test_one_watcher_which_ends_with_its_namespace(pod, start):
    first = start()
    result = commands.meshnet("watch", "--netns", pod.name)
    assert result.code == 3 and f"pid {first.process.pid}" in result.err
    second = start("--wait", until="waiting")
    first.stop(signal.SIGKILL)
    second.expect("watching")
    second.stop()
    with pod.pod.entered():
        holder = os.posix_spawnp("sleep", ["sleep", "60"], os.environ)
    third = Watch("--pid", holder)
    try:
        third.expect("watching")
    finally:
        os.kill(holder, signal.SIGKILL)
        os.waitpid(holder, 0)
        third.expect("stopped", "is gone")
        assert third.process.wait(30) == 0
        third.stop()


def test_folder(pod, start, tmp_path):
    def reload():
        return commands.meshnet("watch", "--once", "--netns", pod.name, "--dir", str(tmp_path))

    for name, uid in (("a", 1001), ("b", 1002), ("unknown", "nosuchuser")):
        (tmp_path / f"{name}.yaml").write_text(rejecting(name, uid))
    (tmp_path / "front.yaml").write_text(f"{HEAD}name: front\nrouting: {{replyVia: [10.9.0.1], replyPorts: [81]}}\n")
    meshnet.apply(host(JAIL.replace("1001", "1009")), netns=pod.name)
    watch = start("--dir", tmp_path)
    assert stored_names(pod) == ["a", "b", "front", "jail"]
    assert any(entry["event"] == "error" and "unknown.yaml" in entry["message"] for entry in watch.log)
    assert "replies from port 81" in str(watch.log) and "captures and rejects nothing" not in str(watch.log)
    sh(pod.pod, "ip addr add 10.9.0.2/24 dev eth0")
    watch.expect("repaired", "10.9.0.1")
    assert "via 10.9.0.1" in sh(pod.pod, f"ip route get {REMOTE[4]} ipproto tcp sport 81")

    (tmp_path / "a.yaml").write_text("rules: [")
    (tmp_path / "a-copy.yaml").write_text(rejecting("a", 1004))
    (tmp_path / "b.yaml").write_text(rejecting("renamed", 1003))
    (tmp_path / "clash.yaml").write_text(HEAD + JAIL.replace("jail", "clash"))
    (tmp_path / "front.yaml").unlink()
    os.mkfifo(tmp_path / "fifo.yaml")
    result = reload()
    assert result.code == 2 and result.err.count("skipped") == 3, result.err
    (tmp_path / "a.yaml").write_text(rejecting("a", 1001))
    for culprits in (["a-copy", "fifo"], ["unknown"], ["clash"]):
        assert result.code and stored_names(pod) == ["a", "b", "front", "jail"]
        for name in culprits:
            (tmp_path / f"{name}.yaml").unlink()
        result = reload()
    assert result.code == 0, result.err
    assert stored_names(pod) == ["a", "jail", "renamed"]
    assert [landing(pod, uid) for uid in (1001, 1002, 1003, 1004)] == [REFUSED, DIRECT, REFUSED, DIRECT]

    (tmp_path / "b.yaml").unlink()
    watch.process.send_signal(signal.SIGHUP)
    watch.expect("applied", "removed renamed")
    assert landing(pod, 1003) == DIRECT


def test_a_start_beside_a_broken_file_only_adds(pod, start, tmp_path):
    (tmp_path / "a.yaml").write_text(rejecting("a", 1001))
    meshnet.apply(tmp_path / "a.yaml", netns=pod.name)
    for name, text in (("a", rejecting("a", 1002)), ("b", rejecting("b", 1003)), ("c", "rules: [")):
        (tmp_path / f"{name}.yaml").write_text(text)
    start("--dir", tmp_path)
    assert [landing(pod, uid) for uid in (1001, 1002, 1003)] == [REFUSED, DIRECT, REFUSED]


def test_a_rejected_reload_is_retried_without_undoing_a_removal_or_adding_a_draft(pod, start, tmp_path):
    for name, uid in (("a", 1001), ("b", 1002)):
        (tmp_path / f"{name}.yaml").write_text(rejecting(name, uid))
    start("--dir", tmp_path)
    (tmp_path / "a.yaml").write_text("rules: [")
    assert commands.meshnet("watch", "--once", "--netns", pod.name, "--dir", str(tmp_path)).code == 2
    assert "a.yaml" in meshnet.status(netns=pod.name).specs[0].problems[0]
    meshnet.remove(netns=pod.name, name="b")
    (tmp_path / "draft.yaml").write_text(rejecting("draft", 1004))
    (tmp_path / "a.yaml").write_text(rejecting("a", 1003))
    wait_until(lambda: landing(pod, 1003) == REFUSED and not meshnet.status(netns=pod.name).has_faults)
    assert stored_names(pod) == ["a"]


@pytest.mark.parametrize(
    ("text", "is_defeated"),
    [
        ("rules: [{from: {interfaces: [eth0]}, action: tproxy, port: 15001}]", True),
        ("routing: {returnPath: true}", False),
    ],
)
def test_status_names_a_sysctl_that_defeats_the_rules(pod, text, is_defeated):
    meshnet.apply(host(text), netns=pod.name)
    assert "src_valid_mark" not in str(meshnet.status(netns=pod.name).unmet)
    sh(pod.pod, "sysctl -qw net.ipv4.conf.all.src_valid_mark=1")
    assert ("src_valid_mark" in str(meshnet.status(netns=pod.name).unmet)) == is_defeated


@pytest.mark.parametrize(
    ("action", "rp_filter", "at_start", "expected"),
    [("tproxy", 2, 0, "0"), ("tproxy", 1, 0, "1"), ("tproxy", 2, 1, "1"), ("redirect", 2, 0, "1")],
)
def test_a_sysctl_is_put_back_only_if_that_is_needed_and_harmless(pod, start, action, rp_filter, at_start, expected):
    key = "net.ipv4.conf.all.src_valid_mark"
    sh(pod.pod, f"sysctl -qw net.ipv4.conf.all.rp_filter={rp_filter} {key}={at_start}")
    meshnet.apply(host(f"rules: [{{from: {{interfaces: [eth0]}}, action: {action}, port: 15001}}]"), netns=pod.name)
    watch = start()
    sh(pod.pod, f"sysctl -qw {key}=1")
    if expected == "0":
        watch.expect("repaired", "back to 0")
    sh(pod.pod, "nft flush ruleset")
    watch.expect("repaired", "restored")
    with NamespaceLock(pod.pod):  # the check has ended
        assert sh(pod.pod, f"sysctl -n {key}").strip() == expected


def test_folder_before_a_service_exists(pod, tmp_path):
    text = "apiVersion: meshnet/v1\nkind: Interception\ninbound: {mode: none}\noutbound: {cgroups: [no/such]}\n"
    (tmp_path / "service.yaml").write_text(text)
    result = commands.meshnet("watch", "--once", "--netns", pod.name, "--dir", str(tmp_path))
    assert result.code == 0 and "left out" in result.err and landing(pod, 0) == DIRECT


@pytest.mark.long
def test_backs_off(pod, start):
    meshnet.apply(host(JAIL), netns=pod.name)
    watch = start()

    def flush_unless_backing_off():
        is_backing_off = any("backing-off" in line for line in watch.rest(0.05))
        if not is_backing_off:
            sh(pod.pod, "nft flush ruleset")
        return is_backing_off

    wait_until(flush_unless_backing_off)
    watch.rest()
    sh(pod.pod, "nft flush ruleset")
    watch.expect("repaired")
    if landing(pod, 1001) != REFUSED:  # that was the delayed repair of the flush before
        watch.expect("repaired")
    assert landing(pod, 1001) == REFUSED
