"""Find out whether this machine lets the demo and the lab send real traffic, if necessary in a user namespace.

This is decided before they start, so that a failure of their own is never mistaken for a missing permission.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from meshnet.core.kernel import links, netns
from meshnet.core.kernel.process import userns
from meshnet.core.kernel.process.run import find_program, install_hint, start_fork
from meshnet.core.model.errors import (
    EXIT_OK,
    EXIT_UNAVAILABLE,
    MissingFeatureError,
    PermissionMissing,
    ToolError,
    UnsupportedError,
    describe_error,
)
from meshnet.core.model.names import SIDECAR_ID
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.lab.testbed.network import Network
from meshnet.lab.testbed.topology import APPLICATION_UID

CAPABILITIES = ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
SOCKET_CAPABILITIES = ("CAP_NET_RAW", "CAP_NET_BIND_SERVICE")
RULE_LOADERS = ("iptables-restore", "iptables-nft-restore", "iptables-legacy-restore", "nft")
TRIAL_SECONDS = 30.0
KERNEL_LACKS = re.compile(
    r"not supported|kernel module|insmod|unable to initialize table|Couldn't load (match|target)"
    r"|No chain/target/match by that name|(Could not process rule: |failed \()No such file",
    re.IGNORECASE,
)
"""How netlink, iptables and nft report a missing module."""


@dataclass(frozen=True, slots=True)
class Access:
    """What this process may do. It can send real traffic if nothing is ``missing``."""

    missing: tuple[str, ...] = ()
    needs_user_namespace: bool = False
    has_single_uid: bool = False


FULL_ACCESS = Access()


def can_switch_users() -> bool:
    """Return whether this process can run the proxy and the application as their own users, and stop them."""
    missing = netns.missing_capabilities(("CAP_SETUID", "CAP_SETGID", "CAP_KILL"))
    return not missing and userns.allows_ids(APPLICATION_UID, SIDECAR_ID)


def obtain_access() -> tuple[str, ...]:
    """Prepare this process for real traffic and return (), or return everything that is missing for it.

    If it lacks privileges, the process moves into a new user namespace for good. It must have only one thread.
    """
    access = check_access()
    if access.needs_user_namespace:
        userns.unshare_as_root()
    return access.missing


def check_access() -> Access:
    """Return what ``obtain_access`` would achieve, without changing this process."""
    missing = _missing_software()
    direct_problem = _try_namespaces(in_user_namespace=False)
    if direct_problem and (problem := _try_namespaces(in_user_namespace=True)):
        missing.append(f"{direct_problem}, or a usable user namespace ({problem})")
    if missing:
        return Access(tuple(missing))
    if direct_problem:
        return Access(needs_user_namespace=True, has_single_uid=True)
    return Access(has_single_uid=not can_switch_users())


def _missing_software() -> list[str]:
    if any(map(find_program, RULE_LOADERS)):
        return []
    return [f"the iptables or nftables package ({install_hint('iptables')})"]


def missing_kernel_support(backend: BackendOption, specs: Iterable[Spec]) -> tuple[str, ...]:
    """Try a veth pair and the specs' rules in a throwaway namespace. Errors that don't blame the kernel are raised."""
    with Network() as network:
        host = network.add_host()
        feature = "veth"
        try:
            links.add_veth(host, "eth0", host, "eth1")
            for spec in specs:
                feature = f"netfilter and {spec.inbound.mode.upper()}"
                with Session(host.fd_ref, backend) as session:
                    session.apply(spec)
        except MissingFeatureError as error:
            return (f"a kernel with {feature}; root may have to load the modules ({error.problems[0]})",)
        except (OSError, ToolError, UnsupportedError) as error:
            lines = (
                [describe_error(error)] if isinstance(error, OSError) else [*error.problems, *error.detail.splitlines()]
            )
            reason = next(filter(KERNEL_LACKS.search, lines), None)
            if reason is None:
                raise
            return (f"a kernel with {feature}; root may have to load the modules ({reason.strip()})",)
    return ()


def _try_namespaces(*, in_user_namespace: bool) -> str:
    """Return what prevents setting up a network namespace, or "". Only a trial detects seccomp and AppArmor."""
    if not in_user_namespace and (
        missing := netns.missing_capabilities(CAPABILITIES) or netns.missing_capabilities(SOCKET_CAPABILITIES)
    ):
        return " and ".join(missing)

    def trial(stdout_fd: int, _stderr_fd: int) -> NoReturn:
        try:
            if in_user_namespace:
                userns.unshare_as_root()
                Path(__file__).stat()  # root can no longer enter other users' private directories
            with netns.create_anonymous() as namespace, namespace.entered():
                Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # containers mount /proc/sys read-only
        except (OSError, PermissionMissing) as error:
            reason = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else error
            text = str(reason) if in_user_namespace else f"permission to set up network namespaces ({reason})"
            os.write(stdout_fd, os.fsencode(text))
            os._exit(EXIT_UNAVAILABLE)
        os._exit(EXIT_OK)

    with start_fork("the namespace check", trial, timeout=TRIAL_SECONDS) as child:
        result = child.wait()
    if result.code == -signal.SIGSYS:
        return "a seccomp filter forbids it" if in_user_namespace else "a seccomp profile that allows namespaces"
    if result.code not in (EXIT_OK, EXIT_UNAVAILABLE):
        raise ToolError(f"cannot check whether namespaces are allowed: the check ended with status {result.code}")
    return result.out
