"""route_localnet: whether the kernel routes 127.0.0.0/8 by other interfaces than ``lo``, in the calling thread's
namespace."""

from __future__ import annotations

import errno

from meshnet.model.errors import ToolError
from meshnet.model.names import ROUTE_LOCALNET as NAME

PATH = f"/proc/sys/{NAME.replace('.', '/')}"

HINT = (
    f"have the pod set it: spec.securityContext.sysctls: [{{name: {NAME}, value: '1'}}]\n"
    f"the kubelet has to allow that: --allowed-unsafe-sysctls={NAME}"
)


def is_enabled() -> bool:
    """ToolError if it can't be read."""
    try:
        with open(PATH, encoding="ascii") as file:
            return file.read().strip() != "0"
    except OSError as error:
        raise ToolError(f"can't read {NAME}", detail=error.strerror or "") from error


def set_enabled(*, on: bool) -> None:
    """ToolError, with the setting of a pod that solves it if /proc/sys is read-only, as in most containers."""
    try:
        with open(PATH, "w", encoding="ascii") as file:
            file.write(f"{int(on)}\n")
    except OSError as error:
        is_protected = error.errno in (errno.EROFS, errno.EACCES, errno.EPERM)
        message = f"can't set {NAME} to {int(on)}"
        raise ToolError(message, hint=HINT if is_protected else "", detail=error.strerror or "") from error
