"""A seccomp filter that blocks the system calls with which a command could escape its network namespace."""

from __future__ import annotations

import ctypes
import os
import struct
from typing import NamedTuple


class Syscalls(NamedTuple):
    """An architecture's id (linux/audit.h) and system call numbers. The calls in ``blocked`` always fail."""

    architecture: int
    socket: int
    ioctl: int
    blocked: tuple[int, ...]


IO_URING_SETUP = 425
"""io_uring can create sockets without passing the filter. The number is the same on all supported architectures."""

X86 = (Syscalls(0xC000003E, 41, 16, (IO_URING_SETUP, 249)), Syscalls(0x40000003, 359, 54, (IO_URING_SETUP, 287, 102)))
ARM = (Syscalls(0xC00000B7, 198, 29, (IO_URING_SETUP, 218)), Syscalls(0x40000028, 281, 54, (IO_URING_SETUP, 310, 102)))
RISCV = (Syscalls(0xC00000F3, 198, 29, (IO_URING_SETUP, 218)),)
"""The blocked calls are io_uring_setup, request_key and, on 32-bit architectures, socketcall (102).

request_key makes the kernel run a helper outside the sandbox that can look up any name. socketcall multiplexes all
socket functions, and a filter cannot read its arguments.
"""

MACHINES = {"x86_64": X86, "i686": X86, "aarch64": ARM, "armv8l": ARM, "armv7l": ARM, "riscv64": RISCV}

X32_SYSCALL_BIT = 0x40000000
"""Marks calls of the x32 ABI, which almost no program uses. They are all blocked."""

ALLOWED_FAMILIES = (0, 1, 2, 10, 16, 17, 38)
"""AF_UNSPEC, AF_UNIX, AF_INET, AF_INET6, AF_NETLINK, AF_PACKET and AF_ALG. Other families, such as AF_VSOCK, are not
confined by network namespaces."""

BLOCKED_IOCTLS = (0x5412, 0x541C)
"""TIOCSTI and TIOCLINUX (asm-generic/ioctls.h) inject terminal input, which the user's shell would later execute."""

PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 22, 2

LOAD, JUMP_EQ, JUMP_GE, RETURN = 0x20, 0x15, 0x35, 0x06
"""BPF_LD | BPF_W | BPF_ABS, BPF_JMP | BPF_JEQ | BPF_K, BPF_JMP | BPF_JGE | BPF_K and BPF_RET | BPF_K of
linux/bpf_common.h."""

SYSCALL_NUMBER, ARCHITECTURE, FIRST_ARGUMENT, SECOND_ARGUMENT = 0, 4, 16, 24
"""Offsets in struct seccomp_data (linux/seccomp.h). Argument offsets select the low 32 bits on little-endian CPUs."""

INSTRUCTION = struct.Struct("=HBBI")

ALLOW, ERROR = 0x7FFF0000, 0x00050000
EPERM, EAFNOSUPPORT = 1, 97


def restrict_system_calls() -> None:
    """Install the filter for this process and its children. Do nothing on an unsupported architecture."""
    program = build_filter(MACHINES.get(os.uname().machine, ()))
    buffer = ctypes.create_string_buffer(program, len(program))
    sock_fprog = struct.pack("HP", len(program) // INSTRUCTION.size, ctypes.addressof(buffer))
    libc = ctypes.CDLL(None, use_errno=True)
    if program and libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, sock_fprog, 0, 0):
        error_number = ctypes.get_errno()
        raise OSError(error_number, f"cannot install the seccomp filter: {os.strerror(error_number)}")


def build_filter(architectures: tuple[Syscalls, ...]) -> bytes:
    """Return the BPF program for ``architectures``, or b"" if there are none.

    Each instruction is a tuple of (opcode, instructions to skip if true, instructions to skip if false, operand).
    """
    if not architectures:
        return b""
    program = [(LOAD, 0, 0, ARCHITECTURE)]
    for syscalls in architectures:
        checks = [(LOAD, 0, 0, SYSCALL_NUMBER), (JUMP_GE, 0, 1, X32_SYSCALL_BIT), (RETURN, 0, 0, ERROR | EPERM)]
        checks += _return_if_equal(syscalls.blocked, ERROR | EPERM)
        ioctl_checks = [(LOAD, 0, 0, SECOND_ARGUMENT), *_return_if_equal(BLOCKED_IOCTLS, ERROR | EPERM)]
        ioctl_checks.append((RETURN, 0, 0, ALLOW))
        checks += [(JUMP_EQ, 0, len(ioctl_checks), syscalls.ioctl), *ioctl_checks]
        checks += [(JUMP_EQ, 1, 0, syscalls.socket), (RETURN, 0, 0, ALLOW), (LOAD, 0, 0, FIRST_ARGUMENT)]
        checks += [*_return_if_equal(ALLOWED_FAMILIES, ALLOW), (RETURN, 0, 0, ERROR | EAFNOSUPPORT)]
        program += [(JUMP_EQ, 0, len(checks), syscalls.architecture), *checks]
    program.append((RETURN, 0, 0, ERROR | EPERM))
    return b"".join(INSTRUCTION.pack(*instruction) for instruction in program)


def _return_if_equal(numbers: tuple[int, ...], result: int) -> list[tuple[int, int, int, int]]:
    """Return BPF instructions that return ``result`` if the loaded value is one of ``numbers``."""
    return [step for number in numbers for step in ((JUMP_EQ, 0, 1, number), (RETURN, 0, 0, result))]
