"""Verify a namespace by tracing, with test listeners only on the ports that no proxy has."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter.tracing import RuleNumbers
from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import BusyError
from meshnet.core.model.observed.network import FORWARDING_SYSCTLS
from meshnet.core.rules.ruleset import RuleSet
from meshnet.probe.cases import closed_ports
from meshnet.probe.cases.flows import MAIN_LINK, Probe
from meshnet.probe.cases.strays import skipped_strays
from meshnet.probe.cases.subject import Subject
from meshnet.probe.first_packets.traced_batches import trace_probes
from meshnet.probe.listen import ListenerConfig, Listeners
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.outcomes import Judge
from meshnet.probe.results import ProbeResult, Skipped, SkippedCheck, SkippedInterface, Verification
from meshnet.probe.traffic import craft
from meshnet.probe.traffic.network import ProbeTestbed

UNREACHED = "another rule decides first, or no probe can have its name, interface, address or cgroup"


def verify_by_tracing(
    pod: Namespace,
    subject: Subject,
    rules: Sequence[RuleSet],
    rule_numbers: Callable[[Family], RuleNumbers],
    *,
    peer: Namespace | None = None,
    progress: Callable[[int, int], None] = lambda *_: None,
    has_drift: bool = False,
) -> tuple[Verification, list[ListenerConfig]]:
    """Return the result, and the proxies' listeners that were missing, so that test listeners stood in.

    ``rules`` are the pod's active rules. If they differ from the specs (``has_drift``), a ``reject`` that can't be
    observed fails.
    """
    craft.require_scapy()
    proxies = subject.proxy_listeners()
    with subject.testbed(pod, peer) as testbed, ExitStack() as stack:
        probes, unreached = subject.probes(testbed.layout)
        # A sidecar has all of its ports or none, so a missing one is a fault. A host may have several proxies.
        groups = [[proxy] for proxy in proxies] if subject.has_hosts else [proxies]
        stand_ins = []
        for group in groups:
            if _listen(pod, group, stack):
                stand_ins += group
        judge = Judge(
            _by_family(rules),
            listening_sockets(pod),
            proxies,
            frozenset(_forwarding(testbed)),
            is_shared=subject.has_hosts,
            owns_inbound=subject.intent.sidecar.inbound.active,
            unknown_interface=testbed.layout.main.interface if testbed.veths[MAIN_LINK].temporary else "",
            is_idle=bool(stand_ins),
        )
        probes = tuple(filter(testbed.can_route, probes))
        has_closed_probe = any(probe.flow.to_closed_port for probe in probes)
        if subject.intent.sidecar.inbound.refuses_closed_ports:
            predict = partial(subject.predict, layout=testbed.layout)
            probes = tuple(closed_ports.with_real_listeners(probes, judge.sockets, predict))
        strays = subject.strays(probe for probe in probes if not judge.is_unforwarded(probe.flow))
        probes += tuple(filter(testbed.routes_stray, strays))
        unrouted = skipped_strays(testbed, strays)
        results = trace_probes(testbed, probes, judge, rule_numbers, progress)
    skipped: list[Skipped] = [SkippedInterface(name, reason) for name, reason in testbed.layout.skipped_interfaces]
    skipped += [SkippedCheck(field, UNREACHED) for field in unreached]
    skipped += unrouted
    if has_closed_probe and not any(probe.flow.to_closed_port for probe in probes):
        skipped.append(SkippedCheck(closed_ports.SPEC_FIELD, closed_ports.NO_CLOSED_PORT))
    skipped += [SkippedInterface(name, f"it can't have an IPv{family} route") for family, name in testbed.unrouted]
    judged = []
    for probe, result in zip(probes, results, strict=True):
        gap = None if result.ok else _find_obstacle(probe, result, testbed, judge, has_drift)
        if gap:
            skipped.append(gap)
        else:
            judged.append(result)
    return Verification(tuple(judged), tuple(dict.fromkeys(skipped))), stand_ins


def _by_family(rules: Sequence[RuleSet]) -> dict[Family, RuleSet]:
    """Return a rule set for both families, which is empty if the pod has none."""
    by_family: dict[Family, RuleSet] = {4: RuleSet(4), 6: RuleSet(6)}
    for rule_set in rules:
        by_family[rule_set.family] = rule_set
    return by_family


def _listen(pod: Namespace, configs: list[ListenerConfig], stack: ExitStack) -> bool:
    """Open test listeners until ``stack`` closes. Return False, and open none, if a port is in use."""
    try:
        with pod.entered():
            stack.enter_context(Listeners(configs))
    except BusyError:
        return False
    return True


def _forwarding(testbed: ProbeTestbed) -> Iterator[tuple[Family, str]]:
    """Yield each (family, interface) from which the pod forwards packets."""
    for link in testbed.layout.links:
        keys = {4: f"net/ipv4/conf/{link.interface}/forwarding", 6: FORWARDING_SYSCTLS[6]}
        for family in testbed.families:
            if links.read_sysctl(testbed.pod, keys[family]) != "0":
                yield family, link.interface


def _find_obstacle(
    probe: Probe, result: ProbeResult, testbed: ProbeTestbed, judge: Judge, has_drift: bool
) -> Skipped | None:
    """Return why a probe says nothing about the rules, or None if it has really failed."""
    flow = probe.flow
    link = testbed.layout.links[probe.link_index]
    if flow.direction == "in" and flow.family in link.unaddressed and result.kind is OutcomeKind.DROPPED:
        return SkippedInterface(link.interface, f"it has no IPv{flow.family} address, so some probes are dropped")
    is_unseen_reject = result.predicted == "rejected" and not has_drift
    is_filtered_in_pod = result.kind is OutcomeKind.FILTERED and not judge.is_shared
    if is_filtered_in_pod or (is_unseen_reject and result.blocked_by):
        return SkippedCheck(result.spec_field, f"the firewall stops its traffic first, in {result.blocked_by}")
    if is_unseen_reject and result.kind is OutcomeKind.DIRECT and judge.is_unforwarded(flow):
        return SkippedCheck(result.spec_field, f"this host forwards no IPv{flow.family} to reject")
    return None
