"""Group simulated connections that fail at the same rule, so that doctor reports each problem once."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.conversation import Step

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.diagnosis.finding import RuleLocation
    from meshnet.model.flow import Flow
    from meshnet.rules.conversation import SidecarBehaviour


@value
class FailureGroup:
    """A failed connection that represents ``similar_count`` other connections with the same problem.

    ``setting`` describes the sysctl value that it was simulated with. ``required_setting`` is set if the failure occurs
    only with that value.
    """

    flow: Flow
    sidecar: SidecarBehaviour
    setting: str
    where: RuleLocation | None
    sentence: str
    steps: tuple[Step, ...]
    similar_count: int = 0
    required_setting: str = ""

    def details(self) -> tuple[str, ...]:
        """Return the detail lines for the finding."""
        lines = [f"example connection: {self.flow}"]
        if self.similar_count:
            kinds = "kinds of connection fail" if self.similar_count > 1 else "kind of connection fails"
            lines.append(f"{self.similar_count} other {kinds} the same way")
        if self.required_setting:
            lines.append(f"only with {self.required_setting}")
        return tuple(lines)


def group_failures(failures: Iterable[FailureGroup | None], setting_count: int) -> list[FailureGroup]:
    """Return one failure for each combination of sidecar uid, gid and responsible rule. None entries are skipped.

    ``setting_count`` is the number of sysctl settings that were simulated.
    """
    from meshnet.model.value import replace

    groups: dict[object, list[FailureGroup]] = {}
    for failure in failures:
        if failure is not None:
            rule = failure.where
            rule_key = None if rule is None else (rule.table, rule.chain, rule.number)
            groups.setdefault((failure.sidecar.uid, failure.sidecar.gid, rule_key), []).append(failure)
    representatives = []
    for similar in groups.values():
        failing_settings = list(dict.fromkeys(failure.setting for failure in similar))
        required_setting = failing_settings[0] if len(failing_settings) == 1 and setting_count > 1 else ""
        flows = {str(failure.flow) for failure in similar}
        representatives.append(replace(similar[0], similar_count=len(flows) - 1, required_setting=required_setting))
    return representatives
