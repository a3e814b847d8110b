"""With MESHNET_DEBUG=1, log each program that meshnet runs, each change in the kernel and each discarded error.

This module is only the switch. ``debug_log`` does the work, and isn't loaded otherwise, because importing ``logging``
would slow down every pod's start.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

IS_ENABLED = os.environ.get("MESHNET_DEBUG") == "1"

if IS_ENABLED:  # load it now, because meshnet's files may be unreadable after it has dropped its privileges
    from meshnet.core.kernel import debug_log


def log(message: str, script: str = "") -> None:
    """Log a message, and the lines of ``script`` below it. Neither may contain a secret."""
    if IS_ENABLED:
        debug_log.write(message, script)


def log_program(argv: Sequence[str], input_text: str = "") -> None:
    """Log that a program is about to run. Arguments and input that could be secret are left out."""
    if IS_ENABLED:
        debug_log.write_program(argv, input_text)


def log_netlink(protocol: int, message_type: int, subject: str, error_code: int) -> None:
    """Log a netlink request and its errno, unless it only reads."""
    if IS_ENABLED:
        debug_log.write_netlink(protocol, message_type, subject, error_code)


def log_discarded(error: BaseException) -> None:
    """Log an error that the user won't otherwise hear of."""
    if IS_ENABLED:
        debug_log.write_error(error)


class suppress:  # noqa: N801
    """A ``contextlib.suppress`` that logs the error. Use it unless the error is routine, such as a missing file."""

    def __init__(self, *error_types: type[BaseException]) -> None:
        self._error_types = error_types

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if not isinstance(error, self._error_types):
            return False
        log_discarded(error)
        return True
