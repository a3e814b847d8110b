"""Group simulated connections that fail at the same rule, so that doctor reports each problem once."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from meshnet.diagnosis.finding import RuleLocation
from meshnet.model.flow import Flow
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour, Step


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """Simulated connections that fail in the same way: one example (``flow``), and ``similar_count`` others.

    ``sysctl``: the setting that the example was simulated with, such as "route_localnet=1".
    ``required_sysctl``: the setting that triggers the failure, or "" if the connections fail with any setting.
    ``culprit``: the rule that causes the failure.
    """

    flow: Flow
    sidecar: SidecarBehaviour
    sysctl: str
    culprit: RuleLocation | None
    summary: str
    steps: tuple[Step, ...]
    similar_count: int = 0
    required_sysctl: str = ""

    def details(self) -> tuple[str, ...]:
        """Return the detail lines for the finding."""
        lines = [f"example connection: {self.flow}"]
        if self.similar_count:
            connections_fail = "connections fail" if self.similar_count > 1 else "connection fails"
            lines.append(f"{self.similar_count} other simulated {connections_fail} the same way")
        if self.required_sysctl:
            lines.append(f"only with {self.required_sysctl}")
        return tuple(lines)


def group_failures(failures: Iterable[FailureGroup | None], sysctl_count: int) -> list[FailureGroup]:
    """Merge failures that have the same sidecar uid, gid and responsible rule. None entries are skipped.

    ``sysctl_count`` is 2 if the connections were simulated with the route_localnet sysctl both off and on, otherwise 1.
    If a group fails with just one of the two settings, that setting is recorded as its ``required_sysctl``.
    """
    groups: dict[object, list[FailureGroup]] = {}
    for failure in failures:
        if failure is not None:
            rule = failure.culprit
            rule_key = None if rule is None else (rule.table, rule.chain, rule.number)
            groups.setdefault((failure.sidecar.uid, failure.sidecar.gid, rule_key), []).append(failure)
    representatives = []
    for similar in groups.values():
        failing_sysctls = list(dict.fromkeys(failure.sysctl for failure in similar))
        depends_on_sysctl = len(failing_sysctls) == 1 and sysctl_count > 1
        required_sysctl = failing_sysctls[0] if depends_on_sysctl else ""
        flows = {str(failure.flow) for failure in similar}
        representatives.append(replace(similar[0], similar_count=len(flows) - 1, required_sysctl=required_sysctl))
    return representatives
