"""What the stages of ``verify`` share: the spec, and its namespace as it was before the first probe."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from meshnet.core.compiler.intent.real_addresses import with_admitted
from meshnet.core.compiler.pipeline import compile_policy, resolve, translate
from meshnet.core.kernel.netfilter.admitted_sets import read_admitted
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import LOCALHOST
from meshnet.core.model.errors import MeshnetError, StoreError
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.value import replace
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.diagnosis.conversations.capture_rules import proxy_target, target_ports
from meshnet.diagnosis.observe.active_rules import ActiveRules
from meshnet.diagnosis.observe.loaded_rules import read_namespace
from meshnet.diagnosis.subject import LoadedRules
from meshnet.host import applied_specs
from meshnet.judge.answer import Judgement, judge
from meshnet.probe.cases.backends import locate
from meshnet.probe.cases.subject import Subject, without_cgroups
from meshnet.probe.checks.own_proxy import groups_with_rules
from meshnet.probe.connect.endpoints import ApplicationPort, Destination
from meshnet.probe.legs.scene import read_scene
from meshnet.probe.results import Verification
from meshnet.probe.traffic.network import forget_killed_run

if TYPE_CHECKING:
    from meshnet.api.verify_stages.running import RunningPrograms

LOOPBACK_DOWN = "lo is down, so no local connection works; run `ip link set lo up` in the namespace"


class CannotRun(Exception):
    """A stage can neither pass nor fail. ``findings`` has what it still wants in the report."""

    def __init__(self, reason: str, findings: Verification | None = None) -> None:
        super().__init__(reason)
        self.findings = Verification() if findings is None else findings


class Target:
    """One spec to verify, beside the others that are stored for the session's namespace.

    ``peer``, ``progress``, ``ports`` and ``destinations`` are the caller's options.
    ``notices`` says what limits all stages.
    """

    def __init__(
        self,
        session: Session,
        spec: AnySpec,
        origin: SpecOrigin,
        peer: Namespace | None,
        progress: Callable[[int, int], None],
        ports: tuple[ApplicationPort, ...],
        destinations: tuple[Destination, ...] = (),
    ) -> None:
        self.session = session
        self.namespace = session.namespace
        self.spec = spec
        self.origin = origin
        self.peer = peer
        self.progress = progress
        self.ports = ports
        self.destinations = destinations
        self.notices: list[str] = []

        self.specs = self._active_specs()
        self.pod_spec = pod_spec(self.specs)
        self.judgement = self._judge_pod()
        self.facts = session.facts_of(self.specs)
        self.policy = compile_policy(self.specs, self.facts)
        self.own_intent = translate((spec,), self.facts)

        forget_killed_run(self.facts.families)
        subject = self._build_subject()
        self.scene = read_scene(self.namespace, subject.interception or subject.intent.sidecar, self.network.routes)
        self.subject = self._fit_to_scene(subject)
        self.notices += self._describe_gaps(subject)

        self.drift = self._find_drift()
        self.counters_before = session.counters()
        self.installed_ids = set(find_rule_ids("\n".join(rule for *_, rule in self.counters_before)))

    @cached_property
    def observed(self) -> tuple[LoadedRules, ActiveRules]:
        """All rules of the namespace. Raises MeshnetError if they can't be read, which only tracing needs."""
        return read_namespace(self.namespace)

    @cached_property
    def network(self) -> NetworkConfig:
        with suppress(MeshnetError):  # the probes that need the rules report it
            loaded, _ = self.observed
            if loaded.network:
                return loaded.network
        return NetworkConfig((), ())

    @cached_property
    def has_foreign_rules(self) -> bool:
        """Whether another program's rules, such as Istio's or Linkerd's, lead to the proxy in place of meshnet's."""
        if not isinstance(self.spec, Spec) or self.origin is SpecOrigin.STORE:
            return False
        try:
            loaded, _ = self.observed
        except MeshnetError:
            return False
        rules = [(rule, rule_set.family) for rule_set in loaded.rules for rule in rule_set.rules()]
        if any(rule.id for rule, _ in rules):
            return False
        redirects = (target_ports(proxy_target(rule, family)) for rule, family in rules)
        return any(self.spec.inbound.port.first in ports or self.spec.outbound.port in ports for ports in redirects)

    @cached_property
    def programs(self) -> RunningPrograms:
        """The pod's proxy and applications. Only an ``Interception`` has them."""
        from meshnet.api.verify_stages.running import read_running_programs  # an idle pod doesn't need it

        assert self.subject.interception is not None
        return read_running_programs(self.namespace, self.subject.interception, self.network)

    @property
    def has_clash_rules(self) -> bool:
        return any(rule_id.is_clash for rule_id in self.installed_ids)

    def serves_spec(self, rule_id: RuleId) -> bool:
        """Return whether a rule is this spec's, or one that all specs share."""
        return rule_id.spec_name in ("", self.spec.name)

    def _active_specs(self) -> tuple[AnySpec, ...]:
        try:
            return applied_specs.add_specs(self.session, self.spec).specs
        except StoreError as error:  # packets can still be sent
            self.notices.append(f"assuming that no other spec is applied: {error.message}")
            return (self.spec,)

    def _judge_pod(self) -> Judgement | None:
        """Judge a pod, and from now on use the facts that it has recorded."""
        if self.pod_spec is None:
            return None
        judgement = judge(self.session, self.pod_spec, self.origin)
        self.session.recorded = judgement.recorded
        self.notices += [notice.text for notice in self.session.notices if notice.is_warning]
        self.notices += judgement.changed_facts
        return judgement

    def _find_drift(self) -> tuple[str, ...] | None:
        """Return how the namespace differs from the specs, or None if that is unknown."""
        try:
            return tuple(self.session.changes(self.specs).differences)
        except UnknownStateError as error:  # packets can still be sent
            self.notices.append(error.message)
            return None

    def _build_subject(self) -> Subject:
        spec = self.spec
        intent = without_cgroups(translate(self.specs, self.facts), self.facts.missing_cgroups)
        subject = Subject(
            spec.name,
            intent,
            self.facts.families,
            has_hosts=any(isinstance(active, HostSpec) for active in self.specs),
            routing=spec.routing,
            has_return_path=self.own_intent.return_path is not None,
        )
        if isinstance(spec, Spec):
            resolved, families = resolve(spec, self.facts)
            return replace(subject, interception=self._with_usable_passthrough(resolved), families=families)
        proxy_ports = tuple(
            (name, group.port)
            for name in self.policy.proxies
            for group in groups_with_rules(self.policy, name, spec.name)
        )
        live = with_admitted(intent, read_admitted)
        return replace(subject, proxy_ports=proxy_ports, live_intent=None if live == intent else live)

    def _with_usable_passthrough(self, spec: Spec) -> Spec:
        """Probe from ::1 in a mesh without the own-pod rule, such as Linkerd. It has no need to put ::6 on lo."""
        if self.has_foreign_rules and not spec.inbound.own_pod:
            return replace(spec, passthrough=replace(spec.passthrough, ipv6=LOCALHOST[6]))
        return spec

    def _fit_to_scene(self, subject: Subject) -> Subject:
        """Add unwrap's targets. Leave out a family that a pod doesn't use, where its proxy or mesh needn't serve it."""
        if subject.has_hosts or self.pod_spec is None or not self.pod_spec.is_only_a_sidecar:
            from meshnet.host.health.proxies import read_applications  # it loads the proxy's settings

            backends = locate(read_applications(self.namespace, self.spec.name), self.scene.listeners)
            subject = replace(subject, backends=tuple(backends))
        in_use = tuple(family for family in subject.families if family in self.scene.families_in_use)
        if in_use and not subject.has_hosts and (self.scene.proxy_sockets or self.has_foreign_rules):
            return replace(subject, families=in_use)
        return subject

    def _describe_gaps(self, subject: Subject) -> Iterator[str]:
        """Yield what the spec names but the namespace lacks, and the reverse."""
        for path in self.spec.cgroup_paths:
            if path in self.facts.missing_cgroups:
                yield f"the cgroup {path} does not exist, so it is not probed"
        for container in self.facts.containers:
            if container.name in self.spec.container_names:
                yield from container.problems
        addressed = {attachment.family for attachment in self.scene.attachments}
        for family in sorted({4, 6}.difference(subject.families)):
            if subject.interception is None:
                yield f"IPv{family} is disabled, so it is not probed"
            elif family in addressed and not subject.has_hosts:
                yield f"the pod has an IPv{family} address, but its IPv{family} traffic is not intercepted"
        if self.scene.is_loopback_down:
            yield LOOPBACK_DOWN
