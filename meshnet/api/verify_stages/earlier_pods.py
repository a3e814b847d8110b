"""Probe a pod of release 0.5.0 or older for what its spec meant then."""

from __future__ import annotations

from meshnet.core.compiler.earlier import as_0_5_read_it
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.read_record import RecordError, read_record
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.observe.agreement.judge import judge


def as_its_writer_read_it(session: Session, spec: AnySpec) -> AnySpec:
    """Return a spec without the exceptions for Istio's proxy, if the pod's rules predate them and are intact."""
    if not isinstance(spec, Spec) or (older := as_0_5_read_it(spec)) == spec:
        return spec
    try:
        if read_record(session.installed_plan()) or not session.changes(spec).differences:
            return spec
        is_older = judge(session, older).follows and judge(session, spec).follows
    except (MeshnetError, RecordError):  # the stages report what can't be read
        return spec
    return older if is_older else spec
