"""Converts exceptions into CNI errors."""

from __future__ import annotations

import os

from meshnet.cni.plugin.limits import timeout_error
from meshnet.cni.protocol import BAD_NAMESPACE, INTERNAL, OPERATION_FAILED, TRY_LATER
from meshnet.core.model.backend_advice import PLUGIN_SETTINGS, reworded
from meshnet.core.model.errors import BusyError, CniError, DeadlineExceeded, MeshnetError, NamespaceError


def to_cni_error(error: BaseException) -> CniError:
    """Convert any exception into a CniError with the matching error code.

    The output of tools such as iptables may quote root-only files. It is logged, but never returned to the runtime.
    """
    if isinstance(error, CniError):
        return error
    if isinstance(error, MeshnetError):
        if isinstance(error, NamespaceError):
            code = BAD_NAMESPACE
        elif isinstance(error, BusyError):
            code = TRY_LATER
        else:
            code = OPERATION_FAILED
        details = reworded("\n".join(error.lines(with_detail=False)), PLUGIN_SETTINGS)
        return CniError(code, error.message, details, log=error.detail)
    if isinstance(error, DeadlineExceeded):
        return timeout_error(error)
    if isinstance(error, KeyboardInterrupt):
        return CniError(TRY_LATER, "meshnet-cni was interrupted by a signal")
    if isinstance(error, MemoryError):
        return CniError(
            OPERATION_FAILED, "memory limit exceeded in meshnet-cni: check whether the pod has too many netfilter rules"
        )
    return CniError(
        INTERNAL,
        f"internal error in meshnet-cni, please report it: {type(error).__name__}: {error}{_format_location(error)}",
    )


def _format_location(error: BaseException) -> str:
    """Return " (file:line)" for the code that raised an exception, or "" if it has no traceback."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return f" ({os.path.basename(trace.tb_frame.f_code.co_filename)}:{trace.tb_lineno})" if trace is not None else ""
