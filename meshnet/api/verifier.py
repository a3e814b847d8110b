"""The steps of ``meshnet.verify``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cached_property

from meshnet.checks.other_rules import Reading
from meshnet.checks.table import missed_clients
from meshnet.core.compiler.intent.real_addresses import with_admitted
from meshnet.core.compiler.passes.captures import ACTIONS, decision_id
from meshnet.core.compiler.passes.port_clash import redirects_arrivals
from meshnet.core.compiler.pipeline import compile_policy, compile_specs, resolve, translate
from meshnet.core.kernel import early_demux
from meshnet.core.kernel.netfilter.admitted_sets import read_admitted
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.release import EARLY_DEMUX_FIX, linux_version
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import BusyError, MeshnetError, StoreError, ToolError, UnsupportedError, describe_error
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.routing import Route
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.kernel_support.early_demux import REMEDY
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.diagnosis.observe.active_rules import ActiveRules
from meshnet.diagnosis.observe.namespace import read_namespace
from meshnet.diagnosis.subject import LoadedRules, rules_from_spec
from meshnet.host import applied_specs, store
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.health.proxies import read_applications
from meshnet.host.health.supervised import connect_workers
from meshnet.host.losses import Losses, find_losses, is_written_by_istio
from meshnet.host.probe_counts import record_probes
from meshnet.probe.cases.backends import locate
from meshnet.probe.cases.clash import CLASH_PROBE, CLASH_PROBE_NEEDS
from meshnet.probe.cases.subject import Subject, without_cgroups
from meshnet.probe.checks.clashing_clients import check_backend_clash, check_redirect_clash
from meshnet.probe.checks.interface_settings import check_settings
from meshnet.probe.checks.later_packets import LaterPackets
from meshnet.probe.checks.own_proxy import check_proxy, groups_with_rules
from meshnet.probe.checks.replies import check_backend_routes, check_reply_links, check_return_path
from meshnet.probe.checks.source_nat import check_source_nat
from meshnet.probe.legs.leg import LegKind
from meshnet.probe.legs.run import probe_legs
from meshnet.probe.legs.scene import read_scene
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.live import UNREACHED, verify_by_tracing
from meshnet.probe.proof import Proof, failures_by_design
from meshnet.probe.results import SkippedInterface
from meshnet.probe.verify import ProbeResult, UntouchedRule, Verification
from meshnet.probe.verify import verify as send_probes
from meshnet.proxy.egress.dry_runs import DRY_RUN_VERSION

NO_CLASH_RULES = "the rules against the port clash are missing, so some clients behind a NAT hang; run `meshnet apply`"
SIMULATED_LEGS = (LegKind.CLIENT_TO_PROXY, LegKind.PROXY_TO_APPLICATION, LegKind.APPLICATION_TO_PROXY)
LOOPBACK_DOWN = "lo is down, so no local connection works; run `ip link set lo up` in the namespace"
NO_SEAL = "the rules have no kill switch, like those of 0.3.0, so packets can leak; run `meshnet apply`"


class Verifier:
    """Verifies one spec, beside the others that are stored for the session's namespace."""

    def __init__(
        self, session: Session, spec: AnySpec, peer: Namespace | None, progress: Callable[[int, int], None]
    ) -> None:
        self._session = session
        self._spec = spec
        self._peer = peer
        self._progress = progress
        self._notices: list[str] = []
        self._proven_ids: set[tuple[Family, str]] = set()
        self._answered: set[ProbeResult] = set()  # the probes that needed a reply, unlike traced ones
        self._specs = self._active_specs()
        self._policy = compile_policy(self._specs, session.facts_of(self._specs))
        self._has_stand_ins = False
        subject = replace(self._build_subject(), routing=spec.routing)
        self._scene = read_scene(session.namespace, subject.interception or subject.intent.sidecar, self._read_routes())
        backends = locate(read_applications(session.namespace, spec.name), self._scene.listeners)
        self._subject = self._with_families_in_use(replace(subject, backends=tuple(backends)))
        self._drift = self._find_drift()

    def run(self) -> Verification:
        """Send the first packet of each kind of flow, then test both directions, and then look for lost rules."""
        session = self._session
        counters_before = session.counters()
        installed_ids = find_rule_ids("\n".join(rule for *_, rule in counters_before))
        has_clash_rules = any(rule_id.is_clash for rule_id in installed_ids)
        self._note_older_rules(installed_ids)
        if self._scene.is_loopback_down:
            self._notices.append(LOOPBACK_DOWN)

        first = self._probe_host() if self._subject.has_hosts else self._probe_pod(has_clash_rules)
        first = self._without_istios_differences(first)
        legs = self._probe_legs(first.probes)
        replies = self._probe_replies()
        clashes = self._probe_clashes(has_clash_rules)
        later = self._probe_later_packets(has_clash_rules) if first.ok else Verification(())
        probes = (*first.probes, *legs.probes, *replies, *clashes, *later.probes)
        if self._subject.has_hosts and all(probe.ok for probe in probes):
            probes += tuple(self._check_real_addresses())

        self._notices += missed_clients(session, self._spec)
        record_probes(session, counters_before)
        untouched = [UntouchedRule(**rule) for rule in session.untouched_rules(counters_before)]
        unproven = self._find_unproven(first.probes)
        losses = self._find_losses()
        return Verification(
            probes=probes,
            not_probed=(*first.not_probed, *legs.not_probed, *later.not_probed),
            backend=session.backend,
            rules_untouched=tuple(self._meant_for_probes(untouched)),
            notices=tuple(self._notices),
            rules_unproven=unproven,
            rules_missing=tuple(rule_id for rule_id in losses.rule_ids if self._serves_spec(rule_id)),
            routes_missing=losses.routes,
            has_stand_ins=self._has_stand_ins,
            has_untested_legs=legs.has_untested_legs,
        )

    @cached_property
    def _observed(self) -> tuple[LoadedRules, ActiveRules]:
        """All rules of the namespace. Raises MeshnetError if they can't be read, which only tracing needs."""
        return read_namespace(self._session.namespace)

    def _read_routes(self) -> tuple[Route, ...]:
        with suppress(MeshnetError):  # the probes that need the rules report it
            loaded, _ = self._observed
            if loaded.network:
                return loaded.network.routes
        return ()

    def _note_older_rules(self, installed_ids: Collection[RuleId]) -> None:
        """Name the groups of rules that an earlier release didn't write, or that this kernel can't load."""
        drifted_ids = find_rule_ids("\n".join(self._drift))
        has_clash_rules = any(rule_id.is_clash for rule_id in installed_ids)
        if not has_clash_rules and any(rule_id.is_clash for rule_id in drifted_ids):
            self._notices.append(NO_CLASH_RULES)
        has_seal = any(rule_id.is_seal for rule_id in installed_ids)
        if installed_ids and not has_seal and any(rule_id.is_seal for rule_id in drifted_ids):
            self._notices.append(NO_SEAL)

    def _with_families_in_use(self, subject: Subject) -> Subject:
        """Leave out a family in which a running pod has no address, because its proxy needn't listen there."""
        if subject.has_hosts:
            return subject
        addressed = {attachment.family for attachment in self._scene.attachments}
        for family in sorted(addressed.difference(subject.families)):
            self._notices.append(f"the pod has an IPv{family} address, but its IPv{family} traffic is not intercepted")
        in_use = tuple(family for family in subject.families if family in self._scene.families_in_use)
        if self._scene.proxy_sockets and in_use:
            return replace(subject, families=in_use)
        return subject

    def _probe_legs(self, first_packets: tuple[ProbeResult, ...]) -> Verification:
        namespace = self._session.namespace
        try:
            loaded, active = self._observed
            result = probe_legs(namespace, self._subject, self._scene, first_packets, loaded.rules, active.rule_numbers)
        except MeshnetError as error:  # for example without nftables, which the other probes may not need
            return Verification((), (SkippedInterface("", error.message, "replies"),), has_untested_legs=True)
        self._notices += result.notices
        self._answered.update(probe for probe in result.probes if probe.leg in SIMULATED_LEGS)
        return result

    def _check_real_addresses(self) -> Iterator[ProbeResult]:
        """Yield a failure for each rule that drops real clients on lo. Probes have a temporary interface's address."""
        combined = CombinedSpecs(self._session, tuple(self._specs), (self._spec,))
        try:
            drops = Reading(self._session).blocked(combined)
        except (MeshnetError, OSError) as error:
            self._notices.append(f"cannot check the rules against spoofing: {describe_error(error)}")
            return
        for blocked in drops:
            self._notices.append(f"to let the traffic through, {blocked.fix}")
            leg = LegKind.PROXY_TO_APPLICATION if blocked.flow.transparent else LegKind.APPLICATION_TO_PROXY
            expected = combined.predict(blocked.flow)
            failure = ProbeResult("real addresses", blocked.flow, expected.disposition, expected.reason, "dropped")
            yield replace(failure, spec=expected.spec, leg=leg.value, problem=f"{blocked.cause} (simulated)")

    def _without_istios_differences(self, result: Verification) -> Verification:
        """Turn failures that Istio's rules always have into a note. The legs tell whether they affect this proxy."""
        spec = self._subject.interception
        if result.ok or spec is None or spec.profile != "istio":
            return result
        compiled = rules_from_spec(spec, facts=self._session.facts).rules
        routing = self._session.compile(self._specs).routing
        failures = failures_by_design(result.probes, compiled, routing, self._subject.proxy_listeners())
        known = [probe for probe in failures if not probe.flow.forwarded]  # no leg speaks for a guest
        if known:
            cases = dict.fromkeys(f"{probe.name} ({probe.observed} instead of {probe.predicted})" for probe in known)
            self._notices.append(
                f"known differences of Istio's rules (docs/background/profiles.md): {'; '.join(cases)}"
            )
        return replace(result, probes=tuple(probe for probe in result.probes if probe not in known))

    def _probe_later_packets(self, has_clash_rules: bool) -> Verification:
        """Probe a pod with whole connections. The istio profile has no rules for them, and a Host could take them."""
        subject = self._subject
        spec = None if subject.has_hosts else subject.interception
        if spec is None or spec.profile == "istio" or not spec.intercepts_anything:
            return Verification(())
        try:
            with subject.testbed(self._session.namespace, peer=None) as testbed:
                later = LaterPackets(testbed, has_clash_rules=has_clash_rules, has_drift=bool(self._drift))
                later.run(subject.probes(testbed.layout)[0])
        except MeshnetError as error:  # with --peer, the other probes work without a temporary interface
            return Verification((), (SkippedInterface("", error.message, "whole connections"),))
        self._proven_ids |= later.proven
        return Verification(tuple(later.results), tuple(dict.fromkeys(later.skipped)))

    def _find_unproven(self, first_packets: tuple[ProbeResult, ...]) -> tuple[UntouchedRule, ...]:
        """Return the spec's rules, and those that it shares, that could be missing without failing a probe."""
        is_istio = self._subject.intent.sidecar.profile == "istio"  # its rules have no ids
        sent = (probe for probe in (*first_packets, *self._answered) if not probe.route)
        passed = {probe: probe in self._answered for probe in sent if probe.ok and not probe.blocked_by}
        clashes = {(probe.family, CLASH_PROBE_NEEDS) for probe in passed if probe.name == CLASH_PROBE}
        try:
            loaded, _ = self._observed
            proof = Proof(loaded.rules, lambda rule: is_istio or bool(rule.id))
            proof.add_rules(self._proven_ids | clashes)
            sets = loaded.network.sets if loaded.network else ()
            proof.add_probes(passed, self._session.compile(self._specs).routing, sets)
        except MeshnetError as error:
            self._notices.append(f"cannot tell which rules the probes prove: {error.message}")
            return ()
        return tuple(rule for rule in proof.unproven() if self._serves_spec(RuleId(rule.id)))

    def _find_losses(self) -> Losses:
        if not self._drift:
            return Losses()
        try:
            stored = store.read_store(self._session.namespace)
        except StoreError:  # already reported
            return Losses()
        return find_losses(self._session, self._specs, stored)

    def _serves_spec(self, rule_id: RuleId) -> bool:
        return rule_id.spec_name in ("", self._spec.name)

    def _meant_for_probes(self, rules: Iterable[UntouchedRule]) -> Iterator[UntouchedRule]:
        """Leave out the rules that Host specs share, which are mostly for later packets, and the seal's, for faults."""
        host_name = self._spec.name if isinstance(self._spec, HostSpec) else ""
        specs = (spec for spec in self._subject.intent.captures if spec.name == host_name)
        captures = (capture for spec in specs for capture in (*spec.proxy, *spec.captures))
        # The nat table repeats these only for connections that the mangle table hasn't judged.
        repeated = {
            RuleId.in_table("nat", decision_id(capture, host_name))
            for capture in captures
            if capture.action not in ACTIONS["nat"]
        }
        for rule in rules:
            rule_id = RuleId(rule.id)
            if rule_id.spec_name == host_name and not rule_id.is_seal and rule_id.without_cgroup not in repeated:
                yield rule

    def _active_specs(self) -> tuple[AnySpec, ...]:
        try:
            return applied_specs.add_specs(self._session, self._spec).specs
        except StoreError as error:  # packets can still be sent
            self._notices.append(f"assuming that no other spec is applied: {error.message}")
            return (self._spec,)

    def _build_subject(self) -> Subject:
        spec = self._spec
        facts = self._session.facts_of(self._specs)
        intent = without_cgroups(translate(self._specs, facts), facts.missing_cgroups)
        has_hosts = any(isinstance(active, HostSpec) for active in self._specs)
        for path in filter(facts.missing_cgroups.__contains__, spec.cgroup_paths):
            self._notices.append(f"the cgroup {path} does not exist, so it is not probed")
        for container in facts.containers:
            if container.name in spec.container_names:
                self._notices += container.problems
        if isinstance(spec, Spec):
            resolved, families = resolve(spec, facts)
            return Subject(spec.name, intent, families, resolved, has_hosts)
        disabled = {4, 6}.difference(facts.families)
        self._notices += [f"IPv{family} is disabled, so it is not probed" for family in disabled]
        groups = (
            (name, group) for name in self._policy.proxies for group in groups_with_rules(self._policy, name, spec.name)
        )
        ports = tuple((name, group.port) for name, group in groups)
        live = with_admitted(intent, read_admitted)
        return Subject(spec.name, intent, facts.families, None, has_hosts, ports, None if live == intent else live)

    def _find_drift(self) -> tuple[str, ...]:
        try:
            drift = self._session.changes(self._specs).differences
        except UnknownStateError as error:  # packets can still be sent
            self._notices.append(error.message)
            return ()
        if drift and is_written_by_istio(self._session.installed_plan()):
            self._notices.append("Istio wrote these rules, so only the probes judge them")
        elif drift:
            self._notices.append("the namespace does not match the spec; run `meshnet diff` for details")
        return tuple(drift)

    def _probe_host(self) -> Verification:
        """A shared machine's ports and proxies are in use, so its probes are always traced."""
        if isinstance(self._spec, HostSpec) and not self._spec.rules:
            return Verification(())
        result, stand_ins = self._trace(self._progress)
        used = {(probe.family, probe.flow.transport, probe.port) for probe in result.probes}
        missing: dict[int, list[str]] = {}
        for stand_in in stand_ins:
            if (stand_in.family, stand_in.transport, stand_in.port) in used:
                missing.setdefault(stand_in.port, []).append(f"{stand_in.transport.upper()} over IPv{stand_in.family}")
        for port, kinds in sorted(missing.items()):
            detail = "" if len(kinds) == sum(port == key[2] for key in used) else f" for {', '.join(sorted(kinds))}"
            self._has_stand_ins = True
            self._notices.append(f"no proxy listens on port {port}{detail}, so a test listener stood in")
        return self._with_dry_runs(result)

    def _with_dry_runs(self, traced: Verification) -> Verification:
        """Add what the running proxies do with the probes that reached them. Only they see the rules for names."""
        parts = [self._ask_proxy(server, traced.probes) for server in self._subject.servers]
        self._notices += (notice for part in parts for notice in part.notices)
        dry_runs = [probe for part in parts for probe in part.probes]
        tested = {
            SkippedInterface("", UNREACHED, dry_run.spec_field)
            for dry_run in dry_runs
            if dry_run.spec == self._spec.name
        }
        skipped = (skip for part in (traced, *parts) for skip in part.not_probed if skip not in tested)
        return Verification((*traced.probes, *dry_runs), tuple(dict.fromkeys(skipped)))

    def _ask_proxy(self, server: str, traced: tuple[ProbeResult, ...]) -> Verification:
        try:
            with connect_workers(self._session.namespace, server) as reports:
                if not reports:
                    reason = "is not running. Start it with `meshnet up` or the unit"
                elif any(report.get("dry_runs") != DRY_RUN_VERSION for report in reports.values()):
                    reason = "is from another version of meshnet. Restart it"
                else:
                    return check_proxy(self._policy, server, self._spec.name, traced, list(reports))
        except OSError as error:
            reason = f"does not answer: {describe_error(error)}"
        except (ValueError, TypeError, LookupError):
            reason = "gave no valid answer"
        return Verification((), (SkippedInterface("", f"the proxy of {server} {reason}", "names and upstreams"),))

    def _probe_pod(self, has_clash_rules: bool) -> Verification:
        subject = self._subject
        assert subject.interception is not None
        self._has_stand_ins = bool(subject.proxy_listeners()) and not self._scene.proxy_sockets
        if self._scene.proxy_sockets:
            return self._trace(self._progress)[0]
        try:
            result = send_probes(
                self._session.namespace,
                subject.interception,
                subject.families,
                peer=self._peer,
                progress=self._progress,
                with_clashes=has_clash_rules,
            )
        except BusyError:  # the application has a port that the test listeners need
            return self._trace(self._progress)[0]
        self._answered.update(result.probes)
        try:
            return self._attribute_losses(result)
        except (ToolError, UnsupportedError) as error:
            self._notices.append(f"cannot tell whether a firewall stopped the inbound probes: {error.message}")
            return result

    def _trace(
        self, progress: Callable[[int, int], None] = lambda *_: None
    ) -> tuple[Verification, list[ListenerConfig]]:
        namespace = self._session.namespace
        loaded, active = self._observed
        rules = loaded.rules
        numbers = active.rule_numbers
        has_drift = bool(self._drift)
        return verify_by_tracing(
            namespace, self._subject, rules, numbers, peer=self._peer, progress=progress, has_drift=has_drift
        )

    def _attribute_losses(self, result: Verification) -> Verification:
        """Trace the probes that the host's firewall may have stopped. A listener can't tell why nothing arrived."""
        inbound = (probe for probe in result.probes if (probe.flow.direction, probe.predicted) == ("in", "direct"))
        lost = {probe for probe in inbound if probe.observed in ("dropped", "rejected")}
        if not lost or self._subject.intent.sidecar.inbound.active:
            return result
        blocked = {probe.flow: probe for probe in self._trace()[0].probes if probe.blocked_by}
        probes = (blocked.get(probe.flow, probe) if probe in lost else probe for probe in result.probes)
        return replace(result, probes=tuple(probes))

    def _probe_clashes(self, has_clash_rules: bool) -> list[ProbeResult]:
        """Check the clashes that NAT resolves as a connection arrives, which older kernels get wrong."""
        namespace = self._session.namespace
        intent = self._subject.intent
        families = self._subject.families
        is_old_kernel = linux_version() < EARLY_DEMUX_FIX
        results: list[ProbeResult] = []
        if self._spec.routing.return_path and has_clash_rules:
            results += check_backend_clash(namespace, intent, families)
        own = (self._spec,)
        if is_old_kernel and not results:
            program = compile_specs(own, self._session.facts_of(self._specs))
            if requirements.changes_arriving_ports(own, program) and (field := redirects_arrivals(program)):
                try:
                    results += check_redirect_clash(namespace, intent, families, field)
                except ToolError as error:
                    self._notices.append(f"cannot probe the port clash: {error.message}")
        if is_old_kernel and early_demux.is_enabled() and not all(result.ok for result in results):
            self._notices.append(f"early demux brings the port clash back on this kernel: apply again, or {REMEDY}")
        return results

    def _probe_replies(self) -> list[ProbeResult]:
        """Check the way back, if this spec asks for one, and the settings that probes miss."""
        namespace = self._session.namespace
        families = self._subject.families
        facts = self._session.facts_of(self._specs)
        own = translate((self._spec,), facts)
        links = [link for link in facts.reply_links if link.name in own.reply_interfaces]
        intent = self._subject.intent
        intent = replace(intent, return_path=own.return_path and intent.return_path, backend=own.backend)
        remote_families = tuple(filter(self._subject.may_have_remote_backend, families))
        conversations = [
            probe
            for probe in check_return_path(namespace, intent, families)
            if probe.ok or self._subject.may_use_return_path(probe.flow)
        ]
        self._answered.update(conversations)
        results = [
            *conversations,
            *check_backend_routes(intent, families, has_drift=bool(self._drift)),
            *check_reply_links(intent, links, has_drift=bool(self._drift)),
        ]
        faults = list(check_settings(namespace, own, remote_families))
        try:
            faults += check_source_nat(namespace, intent, remote_families)
        except ToolError as error:
            self._notices.append(f"cannot check whether a NAT rule replaces the client's address: {error.message}")
        self._notices += dict.fromkeys(remedy for _, remedy in faults)
        return [*results, *(failure for failure, _ in faults)]
