"""Find the rules that the probes didn't match, and those that could be missing without failing one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.api.verify_stages.target import Target
from meshnet.core.compiler.passes.captures import ACTIONS, decision_id
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.rule_id import RuleId
from meshnet.probe.cases import closed_ports
from meshnet.probe.cases.clash import CLASH_PROBE, CLASH_PROBE_NEEDS
from meshnet.probe.legs.leg import LegKind
from meshnet.probe.proof import Proof
from meshnet.probe.results import ProbeResult, UntouchedRule, Verification

SIMULATED_LEGS = (
    LegKind.CLIENT_TO_PROXY,
    LegKind.PROXY_TO_APPLICATION,
    LegKind.APPLICATION_TO_PROXY,
    LegKind.RETURN_PATH,
)


class Coverage:
    """Collects the probes that passed, and reports the rules that they leave open."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._needed_reply: dict[ProbeResult, bool] = {}
        self._proven_ids: set[tuple[Family, str]] = set()

    def add_probes(self, probes: Iterable[ProbeResult], *, needed_replies: bool) -> None:
        for probe in probes:
            if not probe.ok or probe.blocked_by or probe.route:
                continue
            self._needed_reply[probe] = needed_replies
            if probe.name == CLASH_PROBE:
                self._proven_ids.add((probe.family, CLASH_PROBE_NEEDS))
            if probe.spec_field == closed_ports.SPEC_FIELD:
                mode = self._target.subject.intent.sidecar.inbound.mode
                self.add_rules((probe.family, rule_id) for rule_id in closed_ports.PROVEN_RULES[mode])

    def add_legs(self, legs: Iterable[ProbeResult]) -> None:
        self.add_probes((probe for probe in legs if probe.leg in SIMULATED_LEGS), needed_replies=True)

    def add_rules(self, rule_ids: Iterable[tuple[Family, str]]) -> None:
        self._proven_ids.update(rule_ids)

    def report(self) -> Verification:
        untouched = tuple(self._untouched())
        try:
            return Verification(rules_untouched=untouched, rules_unproven=self._unproven())
        except MeshnetError as error:
            notice = f"cannot tell which rules the probes prove: {error.message}"
            return Verification(rules_untouched=untouched, notices=(notice,))

    def _unproven(self) -> tuple[UntouchedRule, ...]:
        target = self._target
        is_istio = target.subject.intent.sidecar.profile == "istio"  # its rules have no ids
        loaded, _ = target.observed
        proof = Proof(loaded.rules, lambda rule: is_istio or bool(rule.id))
        proof.add_rules(self._proven_ids)
        proof.add_probes(self._needed_reply, target.session.compile(target.specs).routing, target.network.sets)
        return tuple(rule for rule in proof.unproven() if target.serves_spec(RuleId(rule.id)))

    def _untouched(self) -> Iterator[UntouchedRule]:
        """Leave out the rules that Host specs share, which are mostly for later packets, and the seal's, for faults."""
        target = self._target
        host_name = target.spec.name if isinstance(target.spec, HostSpec) else ""
        specs = (spec for spec in target.subject.intent.captures if spec.name == host_name)
        captures = (capture for spec in specs for capture in (*spec.proxy, *spec.captures))
        # The nat table repeats these only for connections that the mangle table hasn't judged.
        repeated = {
            RuleId.in_table("nat", decision_id(capture, host_name))
            for capture in captures
            if capture.action not in ACTIONS["nat"]
        }
        for fields in target.session.untouched_rules(target.counters_before):
            rule = UntouchedRule(**fields)
            rule_id = RuleId(rule.id)
            if rule_id.spec_name == host_name and not rule_id.is_seal and rule_id.without_cgroup not in repeated:
                yield rule
