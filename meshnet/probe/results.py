"""The results of ``verify``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.layout import table
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.probe.legs.leg import LegKind

SYMPTOMS = {"direct": "traffic bypasses the proxy", "wrong-source": "the application sees the wrong address"}
ONWARD_LEGS = (LegKind.PROXY_TO_APPLICATION, LegKind.RETURN_PATH)


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The predicted and observed outcome of a probe. ``spec_field`` is the field that the prediction is based on.

    ``blocked_by`` names the firewall's chain that stopped the probe. If a rule of a ``Host`` decides, ``spec`` is its
    name, and ``port`` the port of its proxy. For a dry run in meshnet's own proxy, ``route`` is what that should do.

    A probe that tests both directions has a ``leg``, such as "client to proxy". If it passes, ``server_sees`` is the
    client's address at the far end. If it fails, ``problem`` says which packet was lost, and where.
    """

    name: str
    flow: Flow
    predicted: Disposition
    spec_field: str
    observed: str
    blocked_by: str = ""
    spec: str = ""
    port: int | None = None
    route: str = ""
    leg: str = ""
    server_sees: str = ""
    problem: str = ""

    @property
    def family(self) -> Family:
        return self.flow.family

    @property
    def ok(self) -> bool:
        return self.observed == self.predicted


@dataclass(frozen=True, slots=True)
class SkippedInterface:
    """An interface in the spec that could not be probed, or else a rule such as ``rules[2]``."""

    interface: str
    reason: str
    spec_field: str = ""

    def __str__(self) -> str:
        return f"{self.spec_field or f'interface {self.interface}'}: {self.reason}"


@dataclass(frozen=True, slots=True)
class UntouchedRule:
    """A meshnet rule that no probe matched, or that none proves."""

    family: Family | Literal["inet"]
    table: str
    id: str
    rule: str

    def __str__(self) -> str:
        family = self.family if self.family == "inet" else f"IPv{self.family}"
        return f"{family} {self.table} {self.rule}"


@dataclass(frozen=True, slots=True)
class Verification:
    """The result of ``verify``: the outcome of every probe, and the rules that no probe matched.

    It is false if anything failed. ``rules_unproven`` could be missing without failing a probe. ``rules_missing`` has
    the ids of the rules that the kernel has lost, and ``routes_missing`` the lost policy rules and routes.
    ``has_stand_ins`` says that test listeners took the place of a proxy that isn't running.
    """

    probes: tuple[ProbeResult, ...]
    not_probed: tuple[SkippedInterface, ...] = ()
    backend: str = ""
    rules_untouched: tuple[UntouchedRule, ...] = ()
    notices: tuple[str, ...] = ()
    rules_unproven: tuple[UntouchedRule, ...] = ()
    rules_missing: tuple[str, ...] = ()
    routes_missing: tuple[str, ...] = ()
    has_stand_ins: bool = False
    has_untested_legs: bool = False
    spec_origin: SpecOrigin = SpecOrigin.ARGUMENT

    @property
    def ok(self) -> bool:
        """Whether something was tested, all of it behaved as predicted, and nothing is missing."""
        return bool(self.probes) and not (self._failures() or self.rules_missing or self.routes_missing)

    @property
    def answer(self) -> str:
        """One sentence that says whether traffic gets through, and which address the application sees."""
        if not self.probes:
            return "nothing was tested, because no rule of the spec can be probed here"
        if failures := self._failures():
            return _describe_failure(failures[0])
        if not self.ok:
            return "the probes get through, but a rule or route is missing, so other traffic may not"
        if self.has_untested_legs:
            return "first packets go where the spec says, but not all of their replies could be tested"
        if not any(probe.leg for probe in self.probes):
            return "traffic goes where the spec says"
        verdict = "traffic gets through once the proxy runs" if self.has_stand_ins else "traffic gets through"
        if address := self._address_seen():
            return f"{verdict}, and the rules let the application see {address}"
        return verdict

    def __bool__(self) -> bool:
        return self.ok

    def __str__(self) -> str:
        return self.text(verbose=True)

    def text(self, *, verbose: bool) -> str:
        """Return the report. Only ``verbose`` lists the probes that passed, and the rules that none proves."""
        failures = self._failures()
        lines = [f"ok: {self.answer}" if self.ok else f"failed: {self.answer}"]
        listed = self.probes if verbose else [probe for probe in failures if not probe.leg]
        if listed:
            lines += ["", table(("flow", "", "predicted", "observed", "ok"), list(map(_row, listed))), ""]
        for probe in failures:
            lines += _failure_lines(probe)
        lines += self._firewall_lines()
        lines += [f"not probed: {skipped}" for skipped in self.not_probed]
        if verbose:
            lines += [f"rule not exercised: {rule}" for rule in self.rules_untouched]
            lines += [f"rule not proven: {rule}" for rule in self.rules_unproven]
        if verbose and self.rules_unproven:
            lines.append(f"{len(self.rules_unproven)} rules were checked for presence, but not with packets")
        if self.probes:
            passed = len(self.probes) - len(failures)
            lines.append(f"{passed} of {len(self.probes)} probes behaved as the spec predicts")
        lines += self._loss_lines()
        return "\n".join(lines)

    def _failures(self) -> list[ProbeResult]:
        """Return the failed probes. The legs come first, because they say the most."""
        failures = [probe for probe in self.probes if not probe.ok]
        return sorted(failures, key=lambda probe: not probe.leg)

    def _address_seen(self) -> str:
        onward = [probe for probe in self.probes if probe.leg in ONWARD_LEGS]
        substitutes = dict.fromkeys(probe.server_sees for probe in onward if not probe.flow.transparent)
        if substitutes:
            return f"{' or '.join(substitutes)} instead of its client"
        return "the client's address" if onward else ""

    def _firewall_lines(self) -> Iterator[str]:
        blocked = [probe for probe in self.probes if probe.blocked_by and probe.ok]
        counts = Counter((probe.blocked_by, probe.port is None) for probe in blocked)
        for (chain, is_direct), count in counts.items():
            start = "not intercepted" if is_direct else "intercepted on the temporary interface"
            yield f"{start}, but blocked by the firewall in {chain}: {count} of the probes"

    def _loss_lines(self) -> Iterator[str]:
        is_pod = self.spec_origin in (SpecOrigin.MANIFEST, SpecOrigin.RULES)
        remedy = "recreate the pod" if is_pod else "apply the spec again"
        for kind, lost in (("the rule {}", self.rules_missing), ("`{}`", self.routes_missing)):
            if lost:
                others = f" and {len(lost) - 1} more" if len(lost) > 1 else ""
                yield f"failed: the kernel has lost {kind.format(lost[0])}{others}; {remedy}"


def _describe_failure(probe: ProbeResult) -> str:
    if not probe.leg:
        return "some traffic does not go where the spec says"
    symptom = SYMPTOMS.get(probe.observed, "traffic does not get through")
    return f"{symptom}: from {probe.leg}, {probe.problem}"


def _row(probe: ProbeResult) -> tuple[str, ...]:
    predicted = f"port {probe.port}" if probe.port else probe.route or probe.predicted
    if probe.ok:
        return probe.name, f"IPv{probe.family}", predicted, predicted, "yes"
    return probe.name, f"IPv{probe.family}", predicted, probe.observed, "NO"


def _failure_lines(probe: ProbeResult) -> Iterator[str]:
    if probe.leg:
        yield f"failed: {probe.leg}: {probe.flow}"
        yield f"        {probe.problem}"
        return
    subject = probe.name if probe.route else probe.flow
    port = f" on port {probe.port}" if probe.port else ""
    place = f" in {probe.blocked_by}" if probe.blocked_by else ""
    spec = f" in {probe.spec}" if probe.spec else ""
    yield f"failed: {subject}: expected {probe.route or probe.predicted}{port}, got {probe.observed}{place}"
    yield f"        expected because of {probe.spec_field}{spec}"


def combine(results: Mapping[str, Verification]) -> Verification:
    """Return one result for several specs. A note names each spec that the others' probes would hide as untested."""
    parts = list(results.values())
    if len(parts) == 1:
        return parts[0]
    notices = [notice for part in parts for notice in part.notices]
    notices += [f"nothing of {name} was tested" for name, part in results.items() if not part.probes]
    counts = Counter(rule for part in parts for rule in part.rules_unproven)
    # A rule that the specs share is proven if the probes of any of them need it.
    unproven = (rule for rule, count in counts.items() if RuleId(rule.id).spec_name or count == len(parts))
    return replace(
        parts[0],
        probes=tuple(probe for part in parts for probe in part.probes),
        not_probed=tuple(dict.fromkeys(skipped for part in parts for skipped in part.not_probed)),
        rules_untouched=tuple(rule for part in parts for rule in part.rules_untouched),
        rules_unproven=tuple(unproven),
        rules_missing=tuple(dict.fromkeys(rule_id for part in parts for rule_id in part.rules_missing)),
        routes_missing=tuple(dict.fromkeys(route for part in parts for route in part.routes_missing)),
        has_stand_ins=any(part.has_stand_ins for part in parts),
        has_untested_legs=any(part.has_untested_legs for part in parts),
        notices=tuple(dict.fromkeys(notices)),
    )
