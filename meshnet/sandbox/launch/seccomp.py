"""A seccomp filter that blocks the system calls with which a command could escape its network namespace."""

from __future__ import annotations

import os
import struct
from array import array
from typing import NamedTuple

from meshnet.core.kernel import libc


class Syscalls(NamedTuple):
    """An architecture's id (linux/audit.h) and system call numbers. The calls in ``blocked`` always fail."""

    architecture: int
    socket: int
    ioctl: int
    blocked: tuple[int, ...]


class Instruction(NamedTuple):
    """A BPF instruction. A jump skips ``skip_if_true`` or ``skip_if_false`` of the instructions that follow it."""

    opcode: int
    operand: int
    skip_if_true: int = 0
    skip_if_false: int = 0

    def pack(self) -> bytes:
        return SOCK_FILTER.pack(self.opcode, self.skip_if_true, self.skip_if_false, self.operand)


IO_URING_SETUP = 425
"""io_uring can create sockets without passing the filter. The number is the same on all supported architectures."""

X86 = (Syscalls(0xC000003E, 41, 16, (IO_URING_SETUP, 249)), Syscalls(0x40000003, 359, 54, (IO_URING_SETUP, 287, 102)))
ARM = (Syscalls(0xC00000B7, 198, 29, (IO_URING_SETUP, 218)), Syscalls(0x40000028, 281, 54, (IO_URING_SETUP, 310, 102)))
RISCV = (Syscalls(0xC00000F3, 198, 29, (IO_URING_SETUP, 218)),)
"""The blocked calls are io_uring_setup, request_key and, on 32-bit architectures, socketcall (102).

request_key makes the kernel run a helper outside the sandbox that can look up any name. socketcall multiplexes all
socket functions, and a filter cannot read its arguments.
"""

MACHINES = {
    **dict.fromkeys(("x86_64", "i386", "i486", "i586", "i686"), X86),
    **dict.fromkeys(("aarch64", "armv8l", "armv7l", "armv6l", "armv5tejl", "armv5tel"), ARM),
    "riscv64": RISCV,
}
NO_FILTER = (
    "meshnet: warning: there is no seccomp filter for {}, so the command could leave the sandbox through sockets such "
    "as AF_VSOCK, the kernel's key lookups, or input that it pushes into the terminal\n"
)
NO_SOCKETS = (
    "meshnet: warning: most 32-bit x86 programs can't open a socket in the sandbox, because the seccomp filter has to "
    "block socketcall(2); run a 64-bit command instead\n"
)
POINTER_BYTES = struct.calcsize("P")

X32_SYSCALL_BIT = 0x40000000
"""Marks calls of the x32 ABI, which almost no program uses. They are all blocked."""

ALLOWED_FAMILIES = (0, 1, 2, 10, 16, 17, 38)
"""AF_UNSPEC, AF_UNIX, AF_INET, AF_INET6, AF_NETLINK, AF_PACKET and AF_ALG. Other families, such as AF_VSOCK, are not
confined by network namespaces."""

BLOCKED_IOCTLS = (0x5412, 0x541C)
"""TIOCSTI and TIOCLINUX (asm-generic/ioctls.h) inject terminal input, which the user's shell would later execute."""

PR_SET_SECCOMP = 22
SECCOMP_MODE_FILTER = 2

# BPF_LD | BPF_W | BPF_ABS, BPF_JMP | BPF_JEQ | BPF_K, BPF_JMP | BPF_JGE | BPF_K and BPF_RET | BPF_K of
# linux/bpf_common.h.
LOAD = 0x20
JUMP_EQ = 0x15
JUMP_GE = 0x35
RETURN = 0x06

# Offsets in struct seccomp_data (linux/seccomp.h). Argument offsets select the low 32 bits on little-endian CPUs.
SYSCALL_NUMBER = 0
ARCHITECTURE = 4
FIRST_ARGUMENT = 16
SECOND_ARGUMENT = 24

SOCK_FILTER = struct.Struct("=HBBI")

ALLOW = 0x7FFF0000
ERROR = 0x00050000
EPERM = 1
EAFNOSUPPORT = 97


def restrict_system_calls() -> None:
    """Install the filter for this process and its children. On an unsupported architecture, print a warning."""
    machine = os.uname().machine
    if machine not in MACHINES:
        os.write(2, NO_FILTER.format(machine).encode())
        return
    if MACHINES[machine] is X86 and POINTER_BYTES == 4:  # then the command is probably a 32-bit program too
        os.write(2, NO_SOCKETS.encode())
    program = array("B", build_filter(MACHINES[machine]))
    address, size = program.buffer_info()
    sock_fprog = struct.pack("HP", size // SOCK_FILTER.size, address)
    libc.call_described(
        "cannot install the seccomp filter", "prctl", PR_SET_SECCOMP, SECCOMP_MODE_FILTER, sock_fprog, 0, 0
    )


def build_filter(architectures: tuple[Syscalls, ...]) -> bytes:
    """Return the BPF program for ``architectures``, or b"" if there are none."""
    if not architectures:
        return b""
    program = [Instruction(LOAD, ARCHITECTURE)]
    for syscalls in architectures:
        checks = _syscall_checks(syscalls)
        program += [Instruction(JUMP_EQ, syscalls.architecture, skip_if_false=len(checks)), *checks]
    program.append(Instruction(RETURN, ERROR | EPERM))  # unknown architecture
    return b"".join(instruction.pack() for instruction in program)


def _syscall_checks(syscalls: Syscalls) -> list[Instruction]:
    """Return the instructions that allow or block the system calls of one architecture."""
    ioctl_checks = [
        Instruction(LOAD, SECOND_ARGUMENT),
        *_return_if_equal(BLOCKED_IOCTLS, ERROR | EPERM),
        Instruction(RETURN, ALLOW),
    ]
    return [
        Instruction(LOAD, SYSCALL_NUMBER),
        # Block the whole x32 ABI, and the listed calls.
        Instruction(JUMP_GE, X32_SYSCALL_BIT, skip_if_false=1),
        Instruction(RETURN, ERROR | EPERM),
        *_return_if_equal(syscalls.blocked, ERROR | EPERM),
        # For ioctl(), check the request.
        Instruction(JUMP_EQ, syscalls.ioctl, skip_if_false=len(ioctl_checks)),
        *ioctl_checks,
        # Allow every other call except socket().
        Instruction(JUMP_EQ, syscalls.socket, skip_if_true=1),
        Instruction(RETURN, ALLOW),
        # For socket(), check the address family.
        Instruction(LOAD, FIRST_ARGUMENT),
        *_return_if_equal(ALLOWED_FAMILIES, ALLOW),
        Instruction(RETURN, ERROR | EAFNOSUPPORT),
    ]


def _return_if_equal(values: tuple[int, ...], verdict: int) -> list[Instruction]:
    """Return instructions that end the filter with ``verdict`` if the last loaded value is in ``values``."""
    instructions = []
    for value in values:
        instructions += [Instruction(JUMP_EQ, value, skip_if_false=1), Instruction(RETURN, verdict)]
    return instructions
