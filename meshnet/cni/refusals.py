"""Errors of any kind in the form that the protocol has for them."""

from __future__ import annotations

import os

from meshnet.cni.limits import refusal_of_expired
from meshnet.cni.protocol import BAD_NAMESPACE, INTERNAL, REFUSED, TRY_LATER
from meshnet.model.errors import BusyError, CniError, DeadlineExceeded, MeshnetError, NamespaceError


def refusal_of(error: BaseException) -> CniError:
    """Return the error object for an exception. What a tool printed goes to the log only: it may quote root's files."""
    if isinstance(error, CniError):
        return error
    if isinstance(error, MeshnetError):
        code = TRY_LATER if isinstance(error, BusyError) else REFUSED
        code = BAD_NAMESPACE if isinstance(error, NamespaceError) else code
        return CniError(code, error.message, "\n".join(error.lines(with_detail=False)), log=error.detail)
    if isinstance(error, DeadlineExceeded):
        return refusal_of_expired(error)
    if isinstance(error, KeyboardInterrupt):
        return CniError(TRY_LATER, "interrupted")
    if isinstance(error, MemoryError):
        return CniError(REFUSED, "this needs more memory than it may use: are there very many rules?")
    return CniError(INTERNAL, f"a bug in meshnet-cni: {type(error).__name__}: {error}{_line_of(error)}")


def _line_of(error: BaseException) -> str:
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return f" ({os.path.basename(trace.tb_frame.f_code.co_filename)}:{trace.tb_lineno})" if trace is not None else ""
