"""Warn about rules that guard an address, and so drop the packets that ``unwrap`` sends with its client's."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.checks.other_rules import DROPS, Reading
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.observed.application import Application
from meshnet.core.reconciler.session import Session


def guard_warnings(namespace: Namespace, applications: Sequence[Application] = ()) -> list[str]:
    """Return the rules that stop all clients of the applications, or some. The return path must be applied."""
    try:
        with Session(namespace.fd_ref, lock=False) as session:
            reading = Reading(session)
            return [*map(str, reading.blocked(None, applications)), *guarded_client_warnings(reading)]
    except (MeshnetError, OSError) as error:
        return [f"cannot check whether a rule drops the replies: {describe_error(error)}"]


def guarded_client_warnings(reading: Reading) -> list[str]:
    """Return the rules that stop only certain clients, which may never come. Raises MeshnetError or OSError."""
    if not reading.has_foreign(DROPS):
        return []
    from meshnet.diagnosis.doctor.checks.loopback_drops import loopback_drop_warnings

    loaded, active = reading.parsed
    return loopback_drop_warnings(loaded, active.variants)
