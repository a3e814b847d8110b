"""Ask whether a pod follows its spec, for CHECK and repair. Importing this module loads the simulator."""

from __future__ import annotations

from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.observe.agreement.judge import judge


def treats_traffic_differently(session: Session, spec: Spec, is_starting: bool = False) -> bool:
    """Return whether the session's namespace certainly treats some packet unlike the spec, in either profile.

    Older versions wrote no rule for Istio's validation container. Only a pod that ``is_starting`` still needs it.
    Raises UnknownStateError if that can't be decided. The caller must limit time and memory.
    """
    judgement = judge(session, spec, is_starting=is_starting)
    if judgement.error:
        raise judgement.error
    return not judgement.follows
