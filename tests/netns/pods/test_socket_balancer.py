"""An eBPF program in the pod's cgroup replaces a Service's address in connect(), as Cilium's socket balancer does."""

import contextlib
import ctypes
import os
import platform
import socket
import struct
import subprocess
from pathlib import Path

import pytest

import meshnet
from meshnet.core.kernel import cgroups, libc
from meshnet.core.kernel.connect_hooks import SYS_BPF
from tests.netns.rigging import commands
from tests.netns.rigging.pods import ELSEWHERE, INET, REMOTE
from tests.netns.rigging.specs import spec

pytestmark = [pytest.mark.slow, pytest.mark.needs("cgroup v2")]

ATTACH_TYPE = {4: 10, 6: 11}
SETTING = "socketLB.hostNamespaceOnly"
SERVICES_ONLY = "outbound: {cidrs: [203.0.113.0/24, '2001:db8:1::/64']}"


def instruction(code, registers=0, offset=0, value=0):
    return struct.pack("=BBhi", code, registers, offset, value)


def attach_hook(directory, family, replaced):
    """Replace the one word in which REMOTE differs from ELSEWHERE, if the destination has that of ``replaced``."""
    start, offset = (0, 4) if family == 4 else (4, 12)
    old, new = (
        struct.unpack_from("=i", socket.inet_pton(INET[family], text), start)[0]
        for text in (replaced, ELSEWHERE[family])
    )
    load, skip_unless_equal = instruction(0x61, 0x12, offset), instruction(0x56, 2, 2, old)
    store = instruction(0xB4, 2, 0, new) + instruction(0x63, 0x21, offset)
    allow = instruction(0xB7, 0, 0, 1) + instruction(0x95)
    code = ctypes.create_string_buffer(load + skip_unless_equal + store + allow)
    licence = ctypes.create_string_buffer(b"Apache-2.0")

    def bpf(command, attributes):
        return libc.call(
            "syscall", SYS_BPF[platform.machine()], command, ctypes.create_string_buffer(attributes, 128), 128
        )

    pointers = ctypes.addressof(code), ctypes.addressof(licence)
    program = bpf(5, struct.pack("=IIQQ44xI", 18, 6, *pointers, ATTACH_TYPE[family]))
    cgroup = os.open(directory, os.O_RDONLY)
    bpf(8, struct.pack("=III", cgroup, program, ATTACH_TYPE[family]))
    os.close(cgroup)
    os.close(program)


@contextlib.contextmanager
def application(pod, family, replaced, knows_service):
    """Run a process in the pod, in a new cgroup with the hook."""
    directory = Path(cgroups.directory(f"meshnet-test-balancer-{os.getpid()}"))
    host = REMOTE[4] if family == 4 else f"[{REMOTE[6]}]"
    variables = {"PATH": os.environ["PATH"]} | ({"WEB_PORT": f"tcp://{host}:80"} if knows_service else {})
    argv = ("ip", "netns", "exec", pod.name, "sh", "-c", "echo; read -r _")
    directory.mkdir()
    try:
        attach_hook(directory, family, replaced)
        with subprocess.Popen(argv, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            (directory / "cgroup.procs").write_text(str(process.pid))
            yield
    finally:
        directory.rmdir()


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize(
    ("text", "replaced", "knows_service", "severity"),
    [
        (SERVICES_ONLY, REMOTE, True, "error"),
        ("", REMOTE, True, "warning"),
        (SERVICES_ONLY, REMOTE, False, "note"),
        (SERVICES_ONLY, ELSEWHERE, True, None),
        ("outbound: {mode: none}", REMOTE, True, None),
    ],
    ids=["bypass", "still proxied", "untested", "spares the pod", "only inbound"],
)
def test_verify_and_doctor_say_what_the_hook_does(pod, tmp_path, family, text, replaced, knows_service, severity):
    meshnet.apply(spec(text), netns=pod.name)
    with application(pod, family, replaced[family], knows_service):
        verification = meshnet.verify(netns=pod.name)
        commands.meshnet("doctor", "--netns", pod.name, "--save", str(tmp_path / "snapshot.json"))
    assert verification.ok == (severity != "error")
    assert (SETTING in f"{verification} {verification.notices}") == (severity is not None)
    findings = meshnet.doctor(tmp_path / "snapshot.json").findings
    assert [finding.severity for finding in findings if SETTING in finding.fix] == [severity] * bool(severity)
