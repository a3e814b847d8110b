"""Read and set the route_localnet sysctl, which allows routing 127.0.0.0/8 on interfaces other than ``lo``."""

from __future__ import annotations

import errno

from meshnet.core.kernel import debug
from meshnet.core.model.errors import ToolError
from meshnet.core.model.names import ROUTE_LOCALNET as NAME

PATH = f"/proc/sys/{NAME.replace('.', '/')}"

HINT = (
    f"add the sysctl to the pod's spec.securityContext.sysctls: [{{name: {NAME}, value: '1'}}]\n"
    f"also allow that sysctl on the node: start the kubelet with --allowed-unsafe-sysctls={NAME}"
)


def is_enabled() -> bool:
    """Return whether route_localnet is on in the current namespace. Raises ToolError if it cannot be read."""
    try:
        with open(PATH, encoding="ascii") as file:
            return file.read().strip() != "0"
    except OSError as error:
        raise ToolError(f"cannot read {NAME}", detail=error.strerror or "") from error


def set_enabled(*, on: bool) -> None:
    """Turn route_localnet on or off in the current namespace.

    Raises ToolError on failure. If /proc/sys is read-only, as in most containers, the hint shows the pod setting to use
    instead.
    """
    debug.log(f"set {NAME}={int(on)}")
    try:
        with open(PATH, "w", encoding="ascii") as file:
            file.write(f"{int(on)}\n")
    except OSError as error:
        is_protected = error.errno in (errno.EROFS, errno.EACCES, errno.EPERM)
        message = f"cannot set {NAME} to {int(on)}"
        raise ToolError(message, hint=HINT if is_protected else "", detail=error.strerror or "") from error
