"""Ask whether a pod follows its spec, for CHECK and repair. Importing this module loads the simulator."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field

from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.jsontext import decode, encode
from meshnet.judge.answer import judge


@dataclass(frozen=True, slots=True)
class Drift:
    """A judgement in a form that a child process can return. It is falsy if the pod follows its spec.

    ``differences`` is what writing the rules again would change. ``diversion`` names a packet and another program's
    rule that diverts it. ``warning`` says why the pod's record was ignored.
    """

    differences: list[str] = field(default_factory=list)
    diversion: str = ""
    warning: str = ""

    def __bool__(self) -> bool:
        return bool(self.differences or self.diversion)

    def to_lines(self) -> list[str]:
        return [encode(asdict(self))]

    @staticmethod
    def from_lines(lines: list[str]) -> Drift:
        """Return what ``to_lines`` has written. No lines stand for an untouched pod."""
        return Drift(**decode(lines[0])) if lines else Drift()


def find_drift(session: Session, spec: Spec, is_starting: bool = False) -> Drift:
    """Return how the session's namespace certainly differs from the spec.

    Older versions wrote no rule for Istio's validation container. Only a pod that ``is_starting`` still needs it.
    Raises UnknownStateError if that can't be decided. The caller must limit time and memory.
    """
    judgement = judge(session, spec, is_starting=is_starting)
    if judgement.error:
        raise judgement.error
    if judgement.follows:
        return Drift(warning=judgement.record_problem)
    if judgement.culprit:
        return Drift(list(judgement.differences), judgement.reason, judgement.record_problem)
    return Drift(list(judgement.differences) or [judgement.reason], warning=judgement.record_problem)


def treats_traffic_differently(session: Session, spec: Spec, is_starting: bool = False) -> bool:
    """Return whether ``find_drift`` finds any."""
    return bool(find_drift(session, spec, is_starting))
