"""The spec that ``verify`` checks, among the other specs of its namespace."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from dataclasses import replace as with_fields
from functools import partial
from itertools import filterfalse

from meshnet.core.compiler.meaning import predict, predict_intent
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.captures import Capture
from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import is_mac
from meshnet.core.model.spec import Interfaces, Routing, Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.backends import Backend
from meshnet.probe.cases.captures import capture_probes, client_interfaces, exit_interfaces
from meshnet.probe.cases.flows import Probe, generate_probes
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.strays import stray_probes
from meshnet.probe.listen import ListenerConfig, listener_configs
from meshnet.probe.traffic.network import ProbeTestbed


def without_cgroups(intent: Intent, missing: tuple[str, ...]) -> Intent:
    """Return what a namespace can do while these cgroups don't exist, and some containers don't run."""

    def existing(captures: tuple[Capture, ...]) -> tuple[Capture, ...]:
        return tuple(map(narrowed, captures))

    def narrowed(capture: Capture) -> Capture:
        paths = capture.selector.cgroups
        paths = paths and tuple(path for path in paths if path not in missing)
        macs = capture.selector.macs and tuple(filter(is_mac, capture.selector.macs))
        return replace(capture, selector=replace(capture.selector, cgroups=paths, macs=macs))

    specs = (replace(spec, proxy=existing(spec.proxy), captures=existing(spec.captures)) for spec in intent.captures)
    return replace(intent, captures=tuple(specs))


@dataclass(frozen=True, slots=True)
class Subject:
    """The spec that ``verify`` checks, among the other specs of its namespace.

    ``interception`` is the resolved spec, or None for a ``Host``. ``has_hosts`` also counts the other specs.

    ``proxy_ports`` has each (spec, port) at which one of meshnet's own proxies applies this spec's rules.
    """

    name: str
    intent: Intent
    families: tuple[Family, ...]
    interception: Spec | None = None
    has_hosts: bool = False
    proxy_ports: tuple[tuple[str, int], ...] = ()
    live_intent: Intent | None = None  # with the addresses that are admitted now
    routing: Routing = Routing()  # of this spec alone
    backends: tuple[Backend, ...] = ()  # empty unless they are known
    has_return_path: bool = False  # this spec asks for it

    @property
    def servers(self) -> list[str]:
        return list(dict.fromkeys(name for name, _ in self.proxy_ports))

    def may_have_remote_backend(self, family: Family) -> bool:
        """Return whether replies on the return path may come from another host or a container."""
        remote_families = {backend.application.family for backend in self.backends if not backend.is_local}
        return not self.backends or family in remote_families

    def may_use_return_path(self, flow: Flow) -> bool:
        """Return whether real requests may go the same way as a proxy's flow to a made-up server."""
        kinds = {(backend.application.transport, backend.application.family) for backend in self.backends}
        if kinds and (flow.transport, flow.family) not in kinds:
            return False
        return flow.interface == "lo" or self.may_have_remote_backend(flow.family)

    def testbed(self, pod: Namespace, peer: Namespace | None) -> ProbeTestbed:
        if self.interception:
            return ProbeTestbed(pod, self.interception, self.families, peer)
        sidecar = replace(self.intent.sidecar, interfaces=Interfaces())
        clients = tuple(
            interface for name in (self.name, *self.servers) for interface in client_interfaces(self.intent, name)
        )
        return ProbeTestbed(pod, sidecar, self.families, peer, clients, exit_interfaces(self.intent, self.name))

    def probes(self, layout: NetworkLayout) -> tuple[tuple[Probe, ...], tuple[str, ...]]:
        """Return the probes, and the fields of the spec that none can reach."""
        if self.interception is None:
            probes, unreached = capture_probes(self.intent, self.name, layout)
            flows = {probe.flow for probe in probes}
            probes += tuple(case for case in self._to_other_proxies(layout) if case.flow not in flows)
            return tuple(filterfalse(self._is_admitted, probes)), unreached
        probes = generate_probes(self.interception, layout)
        if self.has_hosts:
            probes = tuple(self._beside_hosts(probe, layout) for probe in probes)
        return probes, ()

    def _to_other_proxies(self, layout: NetworkLayout) -> Iterable[Probe]:
        """Return a probe for each way into another spec's proxy, which judges by this spec's rules too."""
        probes: dict[object, Probe] = {}
        for server in self.servers:
            if server == self.name:
                continue
            server_probes, _ = capture_probes(self.intent, server, layout)
            for probe in server_probes:
                predicted = probe.predicted
                if predicted.spec == server and (server, predicted.port) in self.proxy_ports:
                    renamed = with_fields(probe, name=f"{server}, {probe.name}")
                    probes.setdefault((predicted, probe.flow.family), renamed)
        return probes.values()

    def strays(self, probes: Iterable[Probe]) -> tuple[Probe, ...]:
        """Return the stray segments for the flows of some of these probes."""
        if self.interception and not self.has_hosts:
            return stray_probes(probes, partial(predict, self.interception))
        host_name = "" if self.interception else self.name
        return stray_probes(probes, partial(predict_intent, self.intent), host_name)

    def predict(self, flow: Flow, layout: NetworkLayout) -> Prediction:
        """Return what the specs do with a flow of this process."""
        if self.interception and not self.has_hosts:
            return predict(self.interception, _in_own_cgroup(flow, layout))
        return predict_intent(self.intent, _in_own_cgroup(flow, layout))

    def _is_admitted(self, probe: Probe) -> bool:
        """Return whether the result depends on an entry that can expire at any time."""
        return self.live_intent is not None and predict_intent(self.live_intent, probe.flow) != probe.predicted

    def _beside_hosts(self, probe: Probe, layout: NetworkLayout) -> Probe:
        flow = _in_own_cgroup(probe.flow, layout)
        return with_fields(probe, flow=flow, predicted=predict_intent(self.intent, flow))

    def proxy_listeners(self) -> list[ListenerConfig]:
        """Return the listeners that the specs send traffic to."""
        configs = {
            (config.family, config.transport, config.port): config
            for family in self.families
            for config in listener_configs(self.intent.sidecar, family, ())
        }
        captures = [capture for spec in self.intent.captures for capture in spec.captures if capture.is_proxied]
        for capture in sorted(captures, key=lambda capture: capture.action == "tproxy"):  # transparent serves both
            for family in self.families:
                for transport in capture.selector.transports or ():
                    config = ListenerConfig(capture.role, family, transport, capture.port, capture.action == "tproxy")
                    configs[family, transport, capture.port] = config
        return list(configs.values())


def _in_own_cgroup(flow: Flow, layout: NetworkLayout) -> Flow:
    if flow.direction == "out" and flow.cgroup is None:
        return replace(flow, cgroup=layout.own_cgroup)
    return flow
