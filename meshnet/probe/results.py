"""The results of ``verify``."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.layout import table


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The predicted and observed outcome of a probe. ``spec_field`` is the field that the prediction is based on.

    ``blocked_by`` names the firewall's chain that stopped the probe. If a rule of a ``Host`` decides, ``spec`` is its
    name, and ``port`` the port of its proxy. For a dry run in meshnet's own proxy, ``route`` is what that should do.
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

    ``rules_unproven`` could be missing without failing a probe. ``rules_missing`` has the ids of the rules that
    ``apply`` loaded, and that the kernel no longer has.
    """

    probes: tuple[ProbeResult, ...]
    not_probed: tuple[SkippedInterface, ...] = ()
    backend: str = ""
    rules_untouched: tuple[UntouchedRule, ...] = ()
    notices: tuple[str, ...] = ()
    rules_unproven: tuple[UntouchedRule, ...] = ()
    rules_missing: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether something was tested, all of it behaved as predicted, and no rule is missing."""
        return bool(self.probes) and all(probe.ok for probe in self.probes) and not self.rules_missing

    def __str__(self) -> str:
        return self.text(verbose=True)

    def text(self, *, verbose: bool) -> str:
        """Only ``verbose`` lists the probes that passed, and the rules that none matched or proves."""
        failed = [probe for probe in self.probes if not probe.ok]
        rows = []
        listed_probes = self.probes if verbose else failed
        for probe in listed_probes:
            predicted = f"port {probe.port}" if probe.port else probe.route or probe.predicted
            observed, verdict = (predicted, "yes") if probe.ok else (probe.observed, "NO")
            rows.append((probe.name, f"IPv{probe.family}", predicted, observed, verdict))
        lines = [table(("flow", "", "predicted", "observed", "ok"), rows), ""] if rows or verbose else []
        for probe in failed:
            port = f" on port {probe.port}" if probe.port else ""
            place = f" in {probe.blocked_by}" if probe.blocked_by else ""
            subject, expected = (probe.name, probe.route) if probe.route else (probe.flow, probe.predicted)
            lines.append(f"failed: {subject}: expected {expected}{port}, got {probe.observed}{place}")
            lines.append(f"        expected because of {probe.spec_field}{probe.spec and f' in {probe.spec}'}")
        blocked = Counter(
            (probe.blocked_by, probe.port is None) for probe in self.probes if probe.blocked_by and probe.ok
        )
        for (chain, is_direct), count in blocked.items():
            start = "not intercepted" if is_direct else "intercepted on the temporary interface"
            lines.append(f"{start}, but blocked by the firewall in {chain}: {count} of the probes")
        lines += [f"not probed: {skipped}" for skipped in self.not_probed]
        if verbose:
            lines += [f"rule not exercised: {rule}" for rule in self.rules_untouched]
            lines += [f"rule not proven: {rule}" for rule in self.rules_unproven]
        if self.rules_unproven:
            hint = "" if verbose else ", which -v lists"
            lines.append(f"no probe proves {len(self.rules_unproven)} of the kernel's rules{hint}")
        if not self.probes:
            return "\n".join([*lines, "failed: nothing was tested, because no rule of the spec can be probed here"])
        passed = len(self.probes) - len(failed)
        lines.append(f"{passed} of {len(self.probes)} probes behaved as the spec predicts")
        if self.rules_missing:
            first, *others = self.rules_missing
            rules = f"the rule {first}" + (f" and {len(others)} more" if others else "")
            lines.append(f"failed: the kernel has lost {rules}; apply the spec again")
        return "\n".join(lines)
