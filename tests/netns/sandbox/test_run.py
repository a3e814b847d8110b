"""``meshnet run`` as an ordinary user and as root: the command's environment and its network access."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.netns.rigging.sandboxed import PYTHON, ROOT, TRANSPARENT, USER, SandboxHost, public_install
from tests.netns.rigging.shell import sh
from tests.running import run_command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.core.kernel.netns import Namespace

GET = """
import sys, socket
for target in sys.argv[1:]:
    host, port = target.rsplit(":", 1)
    try:
        with socket.create_connection((host, int(port)), 10) as sock:
            sock.sendall(b"hello")
            print(b"".join(iter(lambda: sock.recv(100), b"")).decode() or "closed")
    except OSError as error:
        print(type(error).__name__)
"""

SAY_HELLO = """
import socket, ssl, sys
context = ssl._create_unverified_context()
for name in sys.argv[2:]:
    sent = ssl.MemoryBIO()
    try:
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=name).do_handshake()
    except ssl.SSLWantReadError:
        hello = sent.read()
    try:
        with socket.create_connection((sys.argv[1], 80), 10) as sock:
            sock.sendall(hello[:20])
            sock.send(b"!", socket.MSG_OOB)  # a proxy that only peeks sees nothing after this byte
            sock.sendall(hello[20:])
            print(name, sock.recv(100).decode())
    except OSError:
        print(name, "refused")
"""


def greet(accepted: socket.socket) -> None:
    with accepted, contextlib.suppress(OSError):
        accepted.recv(100)
        accepted.sendall(b"outside")


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    with public_install() as path:
        (path / "get.py").write_text(GET)
        (path / "say_hello.py").write_text(SAY_HELLO)
        (path / "transparent.py").write_text(TRANSPARENT)
        (path / "escape.py").write_text((ROOT / "tests/netns/sandbox/escape.py").read_text())
        yield path


@pytest.fixture
def outside(namespace: Namespace, directory: Path) -> Iterator[SandboxHost]:
    """A host namespace with TCP servers on ports 53 and 80 that reply ``outside``."""
    host = SandboxHost(namespace, directory)
    with contextlib.ExitStack() as stack:
        with namespace.entered():
            listeners = [socket.create_server(("", port)) for port in (53, 80)]
            listeners += [socket.create_server(("::", port), family=socket.AF_INET6) for port in (53, 80)]
        for listener in listeners:
            stack.enter_context(host.serving(listener, greet))
        yield host


def get(outside: SandboxHost, targets: str, *options: str, user: int = USER) -> tuple[list[str], str]:
    """Connect to each ``host:port`` from a sandbox. Return the client's output lines and meshnet's stderr."""
    result = outside.run("run", *options, "--", PYTHON, f"{outside.directory}/get.py", *targets.split(), user=user)
    return result.stdout.split("\n")[:-1], result.stderr


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("user", [USER, 0])
def test_command_keeps_its_user_directory_and_exit_code(outside: SandboxHost, user: int) -> None:
    result = outside.run("run", "sh", "-c", "id -u; id -g; pwd; cat; exit 7", user=user, stdin=subprocess.DEVNULL)
    assert (result.returncode, result.stdout, result.stderr) == (7, f"{user}\n{user}\n{outside.home}\n", "")


def test_setuid_programs_gain_no_privileges(outside: SandboxHost) -> None:
    """A setuid program such as sudo could otherwise escape by editing root's files."""
    program = outside.directory / "id"
    shutil.copy("/usr/bin/id", program)
    program.chmod(0o4755)
    result = outside.run("run", "--user", "nobody", str(program), "-u", user=0)
    assert (result.returncode, result.stdout) == (0, "65534\n"), result.stderr


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("user", [USER, 0])
def test_names_and_addresses_are_reached_in_both_families(outside: SandboxHost, user: int) -> None:
    replies, stderr = get(outside, "shop.test:80 six.test:80 10.99.0.1:80 fd00:99::1:80", user=user)
    assert (replies, stderr) == (["outside"] * 4, "")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("selector", ["fwmark 0x80000/0xff0000", "uidrange 4000-4999", "from 192.0.2.0/24", "iif lo"])
def test_a_vpns_policy_rule_changes_nothing(outside: SandboxHost, namespace: Namespace, selector: str) -> None:
    sh(namespace, f"ip rule add pref 5210 {selector} lookup main")
    assert get(outside, "shop.test:80 six.test:80") == (["outside"] * 2, "")


@pytest.mark.slow
def test_private_matches_addresses_and_the_names_that_lead_there(outside: SandboxHost) -> None:
    addresses = "10.99.0.1:80 fd00:99::1:80"
    assert get(outside, addresses, "--allow", "private", "--deny", "192.168.0.0/16") == (["outside"] * 2, "")
    replies, _ = get(outside, f"{addresses} shop.test:80 six.test:80", "--deny", "private")
    assert len(replies) == 4 and "outside" not in replies


def test_a_name_that_does_not_exist_is_not_found(outside: SandboxHost) -> None:
    assert get(outside, "nowhere.test:80") == (["gaierror"], "")


def test_only_allowed_hosts_are_reached(outside: SandboxHost) -> None:
    targets = "six.test:80 www.shop.test:80 far.test:80 10.99.0.1:80"
    replies, stderr = get(outside, targets, "--allow", "*.shop.test, other.test:443", "--allow", "10.99.0.1/32")
    assert replies[1::2] == ["outside"] * 2
    assert "outside" not in replies[::2]
    assert stderr.startswith("meshnet: refused connection from python3")
    assert "six.test:80: no rule allows it" in stderr


@pytest.mark.slow
def test_a_learned_policy_allows_only_what_was_used(outside: SandboxHost, tmp_path: Path) -> None:
    """With --user, meshnet can neither open nor replace root's file any more."""
    policy, used = tmp_path / "policy", "shop.test:80 fd00:99::1:80"
    get(outside, used, "--learn", str(policy), "--user", "nobody", user=0)
    assert policy.read_text() == "allow [fd00:99::1]:80\nallow shop.test:80\n"
    copy, review = shutil.copy(policy, outside.home / "learned"), outside.home / "review"
    replies, stderr = get(outside, f"{used} far.test:80", "--policy", str(copy), "--learn", str(review))
    assert [reply == "outside" for reply in replies] == [True, True, False]
    assert review.read_text() == "allow far.test:80\n" and f"add `allow far.test:80` to {copy}" in stderr


@pytest.mark.slow
def test_a_refused_datagram_is_logged_with_its_name(outside: SandboxHost) -> None:
    script = "echo >/dev/udp/shop.test/81; true"
    result = outside.run("run", "--log", "-", "--strict", "--allow", "shop.test", "bash", "-c", script)
    (record,) = map(json.loads, re.findall("{.*}", result.stderr))
    assert (record["host"], record["port"], record["uid"], record["kind"]) == ("shop.test", 81, USER, "packet")
    assert result.returncode == 0 and "--udp" in record["refusal_reason"]


def test_deny_wins_by_name_and_by_address(outside: SandboxHost) -> None:
    replies, stderr = get(outside, "shop.test:80 far.test:80 other.test:80", "--deny", "10.99.0.2, shop.test")
    assert [reply == "outside" for reply in replies] == [False, False, True]
    assert "--deny shop.test" in stderr


def test_tls_server_name_must_be_allowed(outside: SandboxHost) -> None:
    """This applies even if there is a CIDR rule for other addresses."""
    say_hello = (PYTHON, f"{outside.directory}/say_hello.py", "shop.test", "shop.test", "other.test", "other.test:443")
    assert outside.run("run", *say_hello).stdout.count("outside") == 3
    result = outside.run("run", "--allow", "shop.test, 10.99.0.2", "--", *say_hello)
    assert result.stdout == "shop.test outside\nother.test refused\nother.test:443 refused\n"
    assert "no rule allows it (TLS server name other.test)" in result.stderr


def test_policy_change_applies_to_the_next_connection(outside: SandboxHost) -> None:
    policy = outside.home / "policy"
    policy.write_text("allow other.test\n")
    script = (
        f"{PYTHON} {outside.directory}/get.py shop.test:80; read _; {PYTHON} {outside.directory}/get.py shop.test:80"
    )
    with outside.start("run", "--policy", str(policy), "--", "sh", "-c", script, stdin=subprocess.PIPE) as process:
        first = process.stdout.readline()
        policy.write_text("allow shop.test\n")
        time.sleep(0.3)  # longer than the reload delay
        out, _ = process.communicate("\n", timeout=30)
    assert (first == "outside\n", out) == (False, "outside\n")


def test_loopback_is_isolated_except_for_host_ports(outside: SandboxHost) -> None:
    assert get(outside, "127.0.0.1:80 local.test:80")[0] == ["ConnectionRefusedError"] * 2
    assert get(outside, "127.0.0.1:80 ::1:80 local.test:80", "--host-port", "80")[0] == ["outside"] * 3


@pytest.mark.slow
def test_a_transparent_proxy_sees_every_connection(outside: SandboxHost) -> None:
    proxy = f"{PYTHON} {outside.directory}/transparent.py"
    replies, stderr = get(outside, "shop.test:80 10.99.0.2:80", "--with", proxy, "--deny", "10.99.0.2")
    assert replies[0] == "seen by the proxy: outside"
    assert "outside" not in replies[1]
    assert "--deny 10.99.0.2" in stderr


def test_fails_if_the_transparent_proxy_exits(outside: SandboxHost) -> None:
    result = outside.run("run", "--with", "false", "--", "echo", "not run")
    assert (result.returncode, result.stdout) == (3, "")
    assert (
        result.stderr == "meshnet: the proxy false exited before it started listening\n"
        "meshnet:   next: check its output above, and the command passed to --with\n"
    )


def test_udp_is_refused_at_once_or_forwarded(outside: SandboxHost) -> None:
    with outside.namespace.entered():
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.settimeout(20)
    server.bind(("10.99.0.1", 81))
    client = "import socket; sock = socket.socket(type=socket.SOCK_DGRAM); sock.settimeout(20)\n"
    client += "sock.sendto(b'hello', ('shop.test', 81)); print(sock.recv(100))"
    refused = outside.run("run", PYTHON, "-c", client)
    assert "PermissionError" in refused.stderr
    with outside.start("run", "--udp", PYTHON, "-c", client) as process:
        data, sender = server.recvfrom(100)
        server.sendto(data[::-1], sender)
        assert process.communicate(timeout=30) == ("b'olleh'\n", "")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, -15), (signal.SIGINT, 5)])
def test_signals_reach_the_command(outside: SandboxHost, number: int, code: int) -> None:
    """SIGINT goes to the whole process group, as from a terminal. meshnet lets the command handle it."""
    script = "trap 'exit 5' INT; echo ready; while :; do sleep 0.1; done"
    with outside.start("run", "sh", "-c", script, start_new_session=True) as process:
        assert process.stdout.readline() == "ready\n"
        (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
        process.wait(30)
    assert process.returncode == code


def test_command_is_killed_with_meshnet(outside: SandboxHost) -> None:
    with outside.start("run", "sh", "-c", "echo $$; exec sleep 60") as process:
        pid = int(process.stdout.readline())
        process.kill()
        assert process.stdout.read() == ""  # the pipe closes when the command exits
    assert not Path("/proc", str(pid), "exe").exists()


def test_proxy_does_not_import_planted_modules(outside: SandboxHost) -> None:
    """Python searches the current directory first, and the proxy would normally import these modules lazily."""
    modules = "stringprep unicodedata resource traceback"
    script = f'for module in {modules}; do echo \'open("imported", "w")\' >$module.py; done'
    script += f"; {PYTHON} -P {outside.directory}/get.py shop.test:80; kill -9 $$"
    result = outside.run("run", "sh", "-c", script)
    for module in modules.split():  # clean up before asserting, or these files would break other tests
        (outside.home / f"{module}.py").unlink()
    assert (result.returncode, result.stdout) == (-9, "outside\n")
    assert not (outside.home / "imported").exists()


@pytest.mark.slow
def test_open_connections_are_not_inherited(outside: SandboxHost) -> None:
    """Files are inherited, except the two that ``meshnet.run`` uses for records and errors."""
    with socket.create_server(("127.0.0.1", 0)) as server, open(os.devnull) as file:
        for item in (server, file):
            os.set_inheritable(item.fileno(), True)
        result = outside.run("run", "ls", "/proc/self/fd", pass_fds=[server.fileno(), file.fileno()])
        assert set(result.stdout.split()) - set("0123") == {str(file.fileno())}
    outside.program = (PYTHON, "-c", "import meshnet; meshnet.run(['ls', '/proc/self/fd'])")
    assert outside.run().stdout.split() == list("0123")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("user", [1, 0])  # ssh looks for its user in /etc/passwd
@pytest.mark.needs("ssh")
def test_ssh_accepts_the_system_config(outside: SandboxHost, user: int) -> None:
    """The files belong to root, which is not mapped in an unprivileged user's sandbox."""
    included = outside.directory / "ssh" / "ssh_config.d"
    included.mkdir(parents=True, exist_ok=True)
    (included / "port.conf").write_text("Port 2222\n")
    (included.parent / "ssh_config").write_text("Include /etc/ssh/ssh_config.d/*.conf\n")
    outside.mounts["ssh"] = "/etc/ssh"
    result = outside.run("run", "ssh", "-G", "shop.test", user=user)
    assert result.returncode == 0, result.stderr
    assert "port 2222" in result.stdout.splitlines()


@pytest.mark.slow
def test_exec_failures_use_shell_exit_codes(outside: SandboxHost) -> None:
    missing, directory = outside.run("run", "no-such-command"), outside.run("run", "/tmp")
    assert (missing.returncode, missing.stderr) == (127, "meshnet: no-such-command: command not found\n")
    assert (directory.returncode, directory.stderr) == (126, "meshnet: /tmp: Permission denied\n")


@pytest.mark.slow
def test_a_forbidden_user_namespace_is_explained(outside: SandboxHost) -> None:
    script = f"echo 0 >/proc/sys/user/max_user_namespaces; exec {PYTHON} -m meshnet run true"
    environment = {"PYTHONPATH": str(outside.directory), "PATH": os.environ["PATH"]}
    argv = ["unshare", "-Ur", "sh", "-c", script]
    result = run_command(argv, env=environment, cwd="/")
    assert result.returncode == 4
    assert "(user.max_user_namespaces = 0)" in result.stderr
    assert "sudo sysctl -w user.max_user_namespaces=" in result.stderr


@pytest.mark.slow
def test_twenty_sandboxes_at_the_same_time(outside: SandboxHost) -> None:
    argv = ("run", PYTHON, f"{outside.directory}/get.py", "shop.test:80")
    running = [outside.start(*argv) for _ in range(20)]
    assert [process.communicate(timeout=60) for process in running] == [("outside\n", "")] * 20


class PacketCapture:
    """Captures packets in the host namespace."""

    def __init__(self, namespace: Namespace) -> None:
        with namespace.entered():
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        self._socket.setblocking(False)

    def packets(self) -> list[bytes]:
        packets = []
        with contextlib.suppress(BlockingIOError):
            while True:
                packets.append(self._socket.recv(2000))
        return packets


def try_to_escape(outside: SandboxHost, *meshnet_args: str, user: int) -> tuple[list[str], list[bytes]]:
    """Run escape.py. Return the attempts that succeeded and the packets captured outside."""
    with outside.namespace.entered():
        abstract = socket.socket(socket.AF_UNIX)
        abstract.bind(f"\0meshnet-{os.getpid()}")
    abstract.listen()
    capture = PacketCapture(outside.namespace)
    arguments = ["10.99.0.1", "fd00:99::1", "80", f"meshnet-{os.getpid()}"]

    def serve(accepted: socket.socket) -> None:
        accepted.sendall(b"outside")

    with outside.serving(abstract, serve):
        result = outside.run(*meshnet_args, PYTHON, f"{outside.directory}/escape.py", *arguments, user=user)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout), capture.packets()


@pytest.mark.slow
@pytest.mark.parametrize("user", [USER, 0])
def test_every_escape_attempt_fails(outside: SandboxHost, user: int) -> None:
    assert try_to_escape(outside, "run", "--udp", "--deny", "*", "--", user=user) == ([], [])


@pytest.mark.slow
def test_escape_attempts_succeed_without_a_sandbox(outside: SandboxHost) -> None:
    """This control shows that the previous test can fail."""
    outside.program = ()
    attempts, packets = try_to_escape(outside, user=0)
    assert {"tcp", "dns_over_tcp", "abstract_socket", "name_lookup_by_the_kernel", "proxy_sockets"} <= set(attempts)
    assert packets
