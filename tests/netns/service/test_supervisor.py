"""What the long-running commands do on a reload, a restart, a hung worker, a stuck log and a shortage."""

import contextlib
import os
import signal
from pathlib import Path
from random import Random

import pytest

from meshnet.cli.main import run_command_line
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.proxy.runtime.launch import module_command
from tests.netns.rigging import egress
from tests.netns.rigging.egress import office as office
from tests.netns.rigging.home import SERVER, WAN
from tests.netns.rigging.shell import sh
from tests.netns.rigging.sidecars import workers_of
from tests.netns.rigging.sockets import TCP, UDP
from tests.netns.rigging.unwrapping import exchange, v2
from tests.running import background, run_command
from tests.seed import SEED
from tests.waiting import wait_for_value, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]
LAN_FLAGS = ("--from-interface", "br-lan", "--allow", "a.test", "--workers", "1")
LAN_RULES = """rules:
- {from: {interfaces: [br-lan]}, to: {domains: [a.test]}, action: proxy}
- {from: {interfaces: [br-lan]}, action: reject}
"""
USER_RULE = "- {from: {users: [%d]}, action: proxy}\n"
UNWRAP = 'unwrap: [{listen: "127.0.0.1:%s", to: "127.0.0.1:8025", trust: [%s], transport: all, workers: %d}]\n'
CLIENT, NET_ADMIN = "192.0.2.77", 1 << 12


class Conversation:
    """Both ends of a TCP connection or a UDP flow, which must keep its source at the server."""

    def __init__(self, client, server, header=b""):
        self.client, self.server, self.header = client, server, header
        if client.type == UDP:
            self.source = exchange(client, header, server)
            return
        client.sendall(header + b"ping")
        self.server = server.accept()[0]
        self.server.settimeout(client.gettimeout())
        assert self.server.recv(9) == b"ping"

    def check(self):
        if self.client.type == UDP:
            assert exchange(self.client, self.header, self.server) == self.source
            return
        for sender, receiver in ((self.client, self.server), (self.server, self.client)):
            sender.sendall(b"more")
            assert receiver.recv(9) == b"more"


def listen(office, host, address, port, kind):
    server = office.socket(host, address, kind)
    server.bind((address, port))
    if kind == TCP:
        server.listen()
    return server


def converse(office, client, server, header=b""):
    conversation = Conversation(client, server, header)
    office.stack.enter_context(conversation.server)
    return conversation


def from_lan(office, address, kind=TCP):
    server, client = listen(office, office.internet, SERVER[4], 8443, kind), office.socket(office.phone, address, kind)
    client.connect((address, 8443))
    return converse(office, client, server)


def through_unwrap(office, server, sender="127.0.0.1", port=2525):
    client = office.socket(office.router, sender, server.type)
    client.bind((sender, 0))
    client.connect(("127.0.0.1", port))
    return converse(office, client, server, v2(CLIENT, client.getsockname()[1], udp=server.type == UDP))


def status_of(pid):
    return dict(line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines() if ":\t" in line)


@pytest.mark.parametrize(
    ("command", "rounds"), [("up", 1), *(pytest.param(one, 40, marks=pytest.mark.long) for one in ("up", "watch"))]
)
def test_reloads_lose_nothing_whose_rules_are_unchanged(office, command, rounds):
    choices = {
        "ports": ["2525", "2525-2526", "2524-2526"],
        "trust": ["127.0.0.1", "127.0.0.1, 10.0.0.7"],
        "workers": [1, 2],
        "users": [(), (4242,), (4242, 4243)],
    }
    now = {key: values[0] for key, values in choices.items()}

    def write():
        users = "".join(USER_RULE % user for user in now["users"])
        return office.spec(UNWRAP % (now["ports"], now["trust"], now["workers"]) + LAN_RULES + users)

    spec = write()
    up = office.up(*([spec, "--workers", 1] if command == "up" else ["--dir", office.folder]), command=command)
    servers = [listen(office, office.router, "127.0.0.1", 8025, kind) for kind in (TCP, UDP)]
    address = office.resolve("a.test")
    held = [from_lan(office, address, kind) for kind in (TCP, UDP)] + [through_unwrap(office, one) for one in servers]
    random, done = Random(SEED), "reloaded office" if command == "up" else "applied /"
    for key in random.sample([*choices] * rounds, len(choices) * rounds):
        now[key] = random.choice([value for value in choices[key] if value != now[key]])
        write()
        count, starts = up.output.count(done), up.output.count("UDP from")
        up.process.send_signal(signal.SIGHUP)
        up.expect(done, count + 1)
        up.expect("UDP from", starts + (key == "ports"))  # other ports take another worker
        for user in now["users"]:
            assert office.fetch(SERVER[4], host=office.router, uid=user) == WAN[4], now
        assert office.visit("a.test") in WAN.values(), now
        for server in servers:
            conversation = through_unwrap(office, server)
            if server.type == TCP:
                conversation.client.close()
                conversation.server.close()
        for conversation in held:
            conversation.check()
    assert "waiting" not in up.output and "warning: a process" not in up.output


def test_a_sender_that_is_no_longer_trusted_loses_its_connections(office):
    up = office.up(office.spec(UNWRAP % (2525, "127.0.0.1, 127.0.0.2", 1)))
    server = listen(office, office.router, "127.0.0.1", 8025, TCP)
    kept, revoked = (through_unwrap(office, server, sender) for sender in ("127.0.0.1", "127.0.0.2"))
    office.spec(UNWRAP % (2525, "127.0.0.1, 127.0.0.2", 2))  # which leaves both connections with a retired worker
    up.process.send_signal(signal.SIGHUP)
    up.expect("TCP from", 2)
    office.spec(UNWRAP % (2525, "127.0.0.1", 2))
    up.process.send_signal(signal.SIGHUP)
    with pytest.raises(ConnectionResetError):
        revoked.client.recv(9)
    kept.check()
    kept.client.close()
    kept.server.close()
    wait_for_value(lambda: len(up.workers()), 3)  # two for TCP and one for UDP


def test_a_missing_address_fails_only_its_own_listener(office):
    entry = "unwrap: [{listen: ['127.0.0.1:2525', '%s:2525'], to: '127.0.0.1:8025', trust: [127.0.0.1]}]"
    up = office.up(office.spec(entry % "127.0.0.2"))
    office.spec(entry % "10.7.7.7")
    up.process.send_signal(signal.SIGHUP)
    up.expect("reloaded office")
    through_unwrap(office, listen(office, office.router, "127.0.0.1", 8025, TCP)).check()
    assert "cannot listen on 10.7.7.7" in str(office.status()["health"])
    sh(office.router, "ip addr add 10.7.7.7/32 dev lo")
    wait_until(lambda: not office.status()["has_faults"])
    sh(office.router, "ip addr del 10.7.7.7/32 dev lo")
    up.expect("no longer has")
    wait_until(lambda: office.status()["has_faults"])


def test_new_listeners_are_open_before_the_rules_lead_to_them(office, monkeypatch):
    up = office.up("--dir", office.folder, command="watch")
    up.process.send_signal(signal.SIGSTOP)
    office.stack.callback(up.process.send_signal, signal.SIGCONT)
    office.spec("rules:\n" + USER_RULE % 4242)
    monkeypatch.setattr("meshnet.service.supervisor.followers.WAIT_SECONDS", 0)
    with office.router.entered():
        assert run_command_line(["watch", "--dir", str(office.folder), "--once"]) == 0
    clients = [office.socket(office.router, SERVER[4], kind, uid=4242) for kind in (TCP, UDP)]
    for client in clients:
        client.connect((SERVER[4], 80))
        client.send(b"hello")
    up.process.send_signal(signal.SIGCONT)
    assert [client.recv(99).decode().rpartition("\n")[2] for client in clients] == [WAN[4]] * 2


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.long)])
def test_a_worker_is_replaced_by_one_without_privileges_beside_a_held_lock(office, number):
    up = office.up(office.spec(UNWRAP % (2525, "127.0.0.1", 1) + LAN_RULES), "--workers", 1)
    address, hung = office.resolve("a.test"), up.workers()
    with NamespaceLock(office.router):
        sh(office.router, "nft add chain inet meshnet stray")
        up.process.send_signal(signal.SIGHUP)
        for pid in hung:
            os.kill(pid, number)
        up.expect("so another one starts", 3)
        assert number == signal.SIGSTOP or "holds the lock" not in up.output
    up.expect("reloaded office")
    assert office.fetch(address) in WAN.values()
    through_unwrap(office, listen(office, office.router, "127.0.0.1", 8025, TCP)).check()
    wait_for_value(lambda: len({*up.workers()} - {*hung}), 3)
    for status in map(status_of, up.workers()):
        assert status["NoNewPrivs"] == "1"
        assert {int(status[name], 16) for name in ("CapEff", "CapPrm", "CapBnd")} == {NET_ADMIN}


@pytest.mark.parametrize("reader", ["stuck", "gone"])
def test_up_repairs_and_reloads_under_nohup_without_a_reader(office, reader):
    rule = "rules: [{from: {interfaces: [br-lan]}, to: {ports: [%d]}, action: reject}]"
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(write_fd, bytes(512))
    os.set_blocking(write_fd, True)
    argv = ["nohup", *module_command("meshnet", "up", str(office.spec(rule % 80)))]
    with (
        open(read_fd, "rb", buffering=0) as pipe,
        open(write_fd, "wb") as writer,
        background(argv, namespace=office.router, stdout=writer, stderr=writer) as up,
    ):
        if reader == "gone":
            pipe.close()
        wait_until(lambda: office.fetch(SERVER[4]) == "refused", process=up)
        office.spec(rule % 443)
        up.send_signal(signal.SIGHUP)
        wait_until(lambda: office.fetch(SERVER[4], 443) == "refused", process=up)
        sh(office.router, "nft flush ruleset")
        wait_until(lambda: office.fetch(SERVER[4], 443) == "refused", process=up)
        if reader == "stuck":
            os.set_blocking(read_fd, False)
            wait_until(lambda: b"warning: dropped" in (pipe.read(1 << 20) or b""), process=up)
        up.terminate()
        assert up.wait(60) == 0


@pytest.mark.parametrize("command", ["up", pytest.param("watch", marks=pytest.mark.long)])
def test_a_successor_takes_over_while_the_old_workers_drain(office, command, monkeypatch):
    spec = office.spec(UNWRAP % (2525, "127.0.0.1", 1) + LAN_RULES)
    arguments = [spec, "--workers", 1] if command == "up" else ["--dir", office.folder]
    with monkeypatch.context() as patch:  # on a busy machine, the successor may start slowly
        longer = "import meshnet.service.supervisor.service as s; s.Service.drain_seconds = 600"
        patch.setattr(
            egress, "MESHNET", [egress.MESHNET[0], "-c", f"{longer}; from meshnet.cli.main import run; run()"]
        )
        old = office.up(*arguments, command=command)
    address = office.resolve("a.test")
    stream = from_lan(office, address)
    inbox = set(Path("/run/meshnet").glob(f"inbox.*.{os.fstat(office.router.fd).st_ino}.*"))
    old.process.terminate()
    wait_until(lambda: not all(path.exists() for path in inbox))
    assert office.visit("a.test") in WAN.values()
    office.up(*arguments, command=command).expect("UDP from")
    stream.check()
    stream.client.close()
    stream.server.close()
    assert old.process.wait(60) == 0
    wait_until(lambda: office.fetch(address) in WAN.values())
    assert office.fetch(SERVER[4]) == "refused"
    through_unwrap(office, listen(office, office.router, "127.0.0.1", 8025, UDP)).check()


@pytest.mark.parametrize("action", ["tproxy", pytest.param("redirect", marks=pytest.mark.long)])
def test_a_sidecar_survives_sighup_and_hands_over_its_ports(office, action):
    rule = f"{{from: {{interfaces: [br-lan]}}, transport: all, action: {action}, port: 12345}}"
    spec = office.spec(f"proxy: {{users: [1337]}}\nrules: [{rule}]")
    assert office.meshnet("apply", str(spec)).code == 0
    old = egress.Up(office, module_command("meshnet", "sidecar", str(spec), "--drain-timeout", "600"))
    office.stack.callback(old.stop, signal.SIGKILL)
    old.expect("ready\n")
    assert status_of(*workers_of(old.process))["NoNewPrivs"] == "1"
    stream = from_lan(office, SERVER[4])
    old.process.send_signal(signal.SIGHUP)
    old.expect("reloaded the spec")
    assert office.meshnet("sidecar", str(spec)).code == 3  # only a draining one gives way
    old.process.terminate()
    wait_until(lambda: office.fetch(SERVER[4]) == "refused")
    new = egress.Up(office, module_command("meshnet", "sidecar", str(spec)))
    office.stack.callback(new.stop, signal.SIGKILL)
    new.expect("ready\n")
    assert {office.fetch(SERVER[family], kind=kind) for family in (4, 6) for kind in (TCP, UDP)} == set(WAN.values())
    stream.check()
    stream.client.close()
    stream.server.close()
    assert old.process.wait(60) == 0


@pytest.mark.parametrize(
    ("user", "action", "port"), [(1337, "tproxy", 12346), (1337, "redirect", 12345), (1338, "tproxy", 12345)]
)
def test_a_sidecar_follows_its_spec_and_keeps_its_connections(office, user, action, port):
    text = """proxy: {users: [%d]}
rules:
- {from: {interfaces: [br-lan]}, to: {ports: [8443]}, action: tproxy, port: 12000}
- {from: {interfaces: [br-lan]}, transport: all, action: %s, port: %d}
"""
    spec = office.spec(text % (1337, "tproxy", 12345))
    assert office.meshnet("apply", str(spec)).code == 0
    sidecar = egress.Up(office, module_command("meshnet", "sidecar", str(spec), "--ready-port=15021"))
    office.stack.callback(sidecar.stop, signal.SIGKILL)
    sidecar.expect("ready\n")
    stream, (first_worker,) = from_lan(office, SERVER[4]), workers_of(sidecar.process)
    listen(office, office.router, "::1", 12347, UDP)
    for mistake, message in ((("sideways", 12345), "sideways"), (("tproxy", 12347), "IPv6 UDP port 12347")):
        office.spec(text % (1337, *mistake))
        sidecar.process.send_signal(signal.SIGHUP)
        sidecar.expect(message)
        assert workers_of(sidecar.process) == [first_worker] and office.fetch(SERVER[4]) == WAN[4]
    office.spec(text % (user, action, port))
    sidecar.process.send_signal(signal.SIGHUP)
    sidecar.expect("reloaded the spec")
    assert office.meshnet("apply", str(spec)).code == 0
    assert {office.fetch(SERVER[family], kind=kind) for family in (4, 6) for kind in (TCP, UDP)} == set(WAN.values())
    assert office.meshnet("status", "--strict").code == 0
    stream.check()
    stream.client.close()
    stream.server.close()
    wait_until(lambda: first_worker not in workers_of(sidecar.process))
    assert status_of(*workers_of(sidecar.process))["Uid"].split() == [str(user)] * 4


def test_a_taken_port_fails_only_its_own_listener_of_a_sidecar(office):
    head = "proxy: {users: [1337]}\nrules:\n"
    rule = "- {from: {interfaces: [br-lan]}, %s, action: tproxy, port: %d}\n"
    first = rule % ("to: {ports: [8443]}", 12000)
    spec = office.spec(head + first)
    sidecar = egress.Up(office, module_command("meshnet", "sidecar", str(spec)))
    office.stack.callback(sidecar.stop, signal.SIGKILL)
    sidecar.expect("ready\n")
    occupants = [listen(office, office.router, "::1", 12345, kind) for kind in (TCP, UDP)]
    office.spec(head + first + rule % ("transport: all", 12345))
    sidecar.process.send_signal(signal.SIGHUP)
    sidecar.expect("reloaded the spec")
    assert office.meshnet("apply", str(spec)).code == 0
    stream = from_lan(office, SERVER[4])
    assert {office.fetch(SERVER[4], kind=kind) for kind in (TCP, UDP)} == {WAN[4]}
    assert office.meshnet("status", "--strict").code == 1
    for occupant in occupants:
        occupant.close()
    wait_until(lambda: office.meshnet("status", "--strict").code == 0)
    assert {office.fetch(SERVER[6], kind=kind) for kind in (TCP, UDP)} == {WAN[6]}
    stream.check()


@pytest.mark.parametrize("reload", [("apply",), ("systemd", "--run", "--no-watch")])
def test_a_failed_reload_of_a_unit_is_shown_and_retried(office, reload):
    spec = office.spec("rules: [{from: {users: [4242]}, action: reject}]")
    unit = office.up("--run", spec, "--watch", command="systemd")
    office.spec("rules: [")
    assert office.meshnet("apply", "--dry-run", str(spec)).code == 2
    assert office.meshnet("status", "--strict").code == 0
    assert office.meshnet(*reload, str(spec)).code == 2
    assert office.meshnet("status", "--strict").code == 1
    office.spec("rules: [{from: {users: [4243]}, action: reject}]")
    wait_until(lambda: office.meshnet("status", "--strict").code == 0, process=unit.process)
    assert "skuid 4243" in sh(office.router, "nft list ruleset")


def test_up_resets_a_connection_from_before_its_start(office):
    tracking = "add table inet own; add chain inet own f { type filter hook forward priority 0; }"
    sh(office.router, f"nft '{tracking}; add rule inet own f ct state new counter'")
    stream = from_lan(office, SERVER[4])
    up = office.up(*LAN_FLAGS, "--reset-connections")
    assert "reset 1 open connection" in up.output
    with pytest.raises(ConnectionError):
        stream.client.send(b"more")
        stream.client.recv(9)


@pytest.mark.parametrize("command", ["up", "apply"])
def test_a_reset_ends_the_streams_of_a_name_that_is_now_blocked(office, command):
    spec = office.spec(LAN_RULES.replace("a.test", "a.test, b.test"))
    up = office.up(spec, *["--reset-connections"] * (command == "up"))
    server, streams = listen(office, office.internet, SERVER[4], 8443, TCP), []
    for address in map(office.resolve, ("a.test", "b.test")):
        client = office.socket(office.phone, address, TCP)
        client.connect((address, 8443))
        streams.append(converse(office, client, server))
    office.spec(LAN_RULES)
    if command == "up":
        up.process.send_signal(signal.SIGHUP)
        up.expect("reset 1 relayed connection")
    else:
        office.meshnet("apply", str(spec), "--reset-connections")
    with pytest.raises(ConnectionError):
        streams[1].client.recv(9)
    streams[0].check()


def test_a_repair_ends_only_the_connections_that_opened_during_the_flush(office):
    sh(office.router, "nft 'table inet own { chain f { type filter hook forward priority 0; ct state new; }; }'")
    older = from_lan(office, SERVER[4])
    up = office.up(*LAN_FLAGS)
    up.process.send_signal(signal.SIGSTOP)
    try:
        sh(office.router, "nft delete table inet meshnet")
        server = listen(office, office.internet, SERVER[6], 8444, TCP)
        client = office.socket(office.phone, SERVER[6], TCP)
        client.connect((SERVER[6], 8444))
        converse(office, client, server)
    finally:
        up.process.send_signal(signal.SIGCONT)
    up.expect("reset 1 connection that passed")
    with pytest.raises(ConnectionError):
        client.send(b"more")
        client.recv(9)
    older.check()


@pytest.mark.needs("prlimit")
def test_too_few_files_give_one_line_and_no_rules(office, monkeypatch):
    command = egress.MESHNET
    result = run_command(["prlimit", "--nofile=48", *command, "up", *LAN_FLAGS], namespace=office.router)
    (line,) = result.stderr.splitlines()
    assert (result.returncode, result.stdout) == (3, "") and "the limit is 48" in line
    assert office.fetch(SERVER[4]) != "refused"
    inherited = ["bash", "-c", 'exec "$@" 200</dev/null', "bash"]
    monkeypatch.setattr(egress, "MESHNET", [*inherited, "prlimit", "--nofile=128", *command])
    assert "warning" not in office.up(*LAN_FLAGS).output
    assert office.visit("a.test") in WAN.values()


def test_names_stay_in_memory_if_there_is_no_room_for_them(office, monkeypatch):
    script = 'mkdir -pm700 /run/meshnet/names; mount -t tmpfs -o size=4k,mode=700 none /run/meshnet/names; exec "$@"'
    monkeypatch.setattr(egress, "MESHNET", ["sh", "-ec", script, "sh", *egress.MESHNET])
    up = office.up("--from-interface", "br-lan", "--allow", "*.test")
    assert up.output.count("is almost full") == 1
    assert {office.visit(name) for name in ("a.test", "b.test", "www.a.test")} <= set(WAN.values())
