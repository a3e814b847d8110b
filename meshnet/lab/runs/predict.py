"""Predict the outcome of each step of a scenario with the simulator, without sending packets.

A *run* is one variant of a scenario, on one backend and address family.

Only steps that send a single request are predicted. Steps that use an open connection, DNS or a service are skipped.
"""

from __future__ import annotations

from meshnet.core.model.cidr import Family, parse_cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import Listener
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.rules.conversation import ConversationTrace, ProxyModel
from meshnet.core.rules.trace import Trace
from meshnet.diagnosis.explain.scenario_file import measurable_outcome, sidecar_listeners
from meshnet.diagnosis.packet import Packet, address_to_int
from meshnet.diagnosis.pod import PodSettings, bare_network, simulated_network, with_loopback_addresses
from meshnet.diagnosis.script_routes import ScriptRoutes
from meshnet.diagnosis.subject import LoadedRules, rules_from_spec
from meshnet.lab.raw_rules import simulated_rules, tool_inputs
from meshnet.lab.runs.host_roles import front_proxy
from meshnet.lab.runs.testbed import sidecar_settings
from meshnet.lab.scenario import CLIENT_STEP, ENVOY_ERROR, LOOP, OWN_POD_STEP, Run, Step, Variant
from meshnet.lab.spec_defaults import lab_facts
from meshnet.lab.testbed.topology import ADDRESSES, FAMILIES, PREFIX_LENGTH, address, host_with, is_outside_address
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import SimulatedNamespace

NEIGHBOURS = ("client", "node", "second-pod")
LOCALNET_SYSCTLS = ("net/ipv4/conf/all/route_localnet", "net/ipv4/conf/eth0/route_localnet")


def predict_outcomes(run: Run) -> dict[str, str]:
    """Return the predicted outcomes by step name. Steps that the simulator cannot predict are left out."""
    variant = run.variant
    if not _can_simulate(variant):
        return {}
    pod = _simulated_pod(run)
    outcomes = {}
    for step in run.steps:
        if step.do == "remove":  # the simulated pod keeps its rules
            break
        flow = _step_flow(run, step) if step.do == "request" and step.target == "pod" else None
        is_served = step.port in (variant.sidecar.front_port, *variant.application.ports)
        if flow is not None and is_served and step.transport == "tcp":
            rejects_client = variant.sidecar.require_client_certificate and step.tls != "certificate"
            behaviour = _sidecar_behaviour(run, step.port)
            outcomes[step.name] = _predict_outcome(pod, flow, behaviour, run.family, rejects_client=rejects_client)
            http_ports = [declared.port for declared in variant.sidecar.declared if declared.is_http]
            speaks_http = variant.sidecar.kind == "envoy" and step.port in http_ports
            fails_upstream = outcomes[step.name] == "reset" and not rejects_client
            if speaks_http and fails_upstream and pod.walk(flow).disposition == "inbound-proxy":
                outcomes[step.name] = ENVOY_ERROR
    # Scenarios with saved rules report their overall result in the client's step. That result is "loop" even if
    # only the pod's connection to itself loops.
    if variant.rules is not None and outcomes.get(OWN_POD_STEP) == LOOP:
        outcomes[CLIENT_STEP] = LOOP
    return {name: outcome for name, outcome in outcomes.items() if outcome and name in run.expected}


def _can_simulate(variant: Variant) -> bool:
    sidecar, spec = variant.sidecar, variant.spec
    starts_with_rules = variant.applied and (spec or variant.rules or sidecar.front_port)
    is_balanced = sidecar.front_port and variant.balancer != "none"
    # The simulator models one host, and no headers.
    has_second_host = is_balanced or variant.application.listens in ("backend", "guest")
    reads_header = isinstance(spec, Spec) and spec.inbound.client_address != "connection"
    gaps = (
        not starts_with_rules,
        variant.rules and ScriptRoutes(tool_inputs(variant.rules).ip).unreadable_line,
        has_second_host,
        reads_header,
        sidecar.address_header != "nothing",
        sidecar.kind == "none",
        variant.application.kind == "zookeeper",
        any(key.endswith("src_valid_mark") for key, _ in variant.sysctls),
    )
    return not any(gaps)


def trace_first_packet(run: Run, step: Step) -> Trace | None:
    """Simulate the first packet of a step. Return None if its origin or target is not supported."""
    flow = _step_flow(run, step)
    return _simulated_pod(run).walk(flow) if flow is not None else None


def simulate_step(run: Run, step: Step) -> ConversationTrace | None:
    """Simulate a step's connection and return the trace, or None if the step is unsupported.

    The connection must go to the pod, and come from either a neighbouring host or the pod itself.
    """
    flow = _step_flow(run, step) if step.target == "pod" else None
    if flow is None:
        return None
    return simulate_connection(_simulated_pod(run), flow, _sidecar_behaviour(run, step.port))


def _predict_outcome(
    pod: SimulatedNamespace, flow: Flow, behaviour: ProxyModel, family: Family, *, rejects_client: bool
) -> str:
    """Return the client address that the application would see, ``reset``, ``loop``, or "" if it is undecided.

    ``rejects_client`` means that the sidecar would reject this client for lack of a certificate.
    """
    conversation = simulate_connection(pod, flow, behaviour)
    if conversation.disposition == "undecided":
        return ""
    if rejects_client and conversation.disposition == "inbound-proxy":
        return "reset"
    return measurable_outcome(conversation, family)


def _step_flow(run: Run, step: Step) -> Flow | None:
    """Return the flow for a step's connection, or None if its origin or target is not supported."""
    family = run.family
    target = address_to_int(address(step.target, family))
    pod = address_to_int(ADDRESSES["pod"][family])
    if host_with(step.origin) in NEIGHBOURS and step.target == "pod":
        source = address_to_int(address(step.origin, family))
        return Flow("in", family, "tcp", source, target, port=step.port, interface="eth0")
    has_known_route = step.target in (*NEIGHBOURS, "pod", "remote") or is_outside_address(step.target)
    if step.origin != "pod" or not has_known_route:
        return None
    uid = step.uid if step.uid is not None else run.variant.application.uid or 0
    link = "lo" if step.target == "pod" else "eth0"
    return Flow("out", family, "tcp", pod, target, port=step.port, interface=link, uid=uid, gid=uid)


def _simulated_pod(run: Run) -> SimulatedNamespace:
    """Return a simulated pod with the run's rules, routes and listeners."""
    variant = run.variant
    addresses = tuple(f"{ADDRESSES['pod'][family]}/{PREFIX_LENGTH[family]}" for family in FAMILIES)
    settings = PodSettings(addresses, forward=False)
    loaded = LoadedRules("", ())
    network = bare_network(settings)
    localnet = any(number for key, number in variant.sysctls if key.replace(".", "/") in LOCALNET_SYSCTLS)
    if variant.rules is not None:
        loaded = simulated_rules(variant.rules.text)
        routing = ScriptRoutes(tool_inputs(variant.rules).ip)
        network = bare_network(settings, route_localnet=localnet or variant.rules.route_localnet)
        network = replace(network, routes=(*network.routes, *routing.routes), policy_rules=tuple(routing.policy_rules))
        passthrough = parse_cidr(sidecar_settings(run).passthrough_address(run.family))
        network = with_loopback_addresses(replace(network, sets=loaded.sets), [passthrough])
    elif variant.spec is not None:
        loaded = rules_from_spec(variant.spec, (run.family,), facts=lab_facts(variant.spec))
        network = simulated_network(loaded, Packet(), settings, route_localnet=localnet)
    return SimulatedNamespace(
        loaded.rules, replace(network, listeners=_listeners(run), assume_listeners=False), loaded.proxies
    )


def _listeners(run: Run) -> tuple[Listener, ...]:
    """Return the listening sockets of the sidecar and the application."""
    application = run.variant.application
    inbound = sidecar_settings(run).inbound_ports
    bind_address = None if application.listens == "any" else address_to_int(ADDRESSES[application.listens][run.family])
    return (
        *sidecar_listeners(_sidecar_behaviour(run), run.family, range(inbound.first + 1, inbound.last + 1)),
        *(Listener("application", "tcp", port, run.family, bind_address) for port in application.ports),
    )


def _sidecar_behaviour(run: Run, port: int = 80) -> ProxyModel:
    """Convert the run's sidecar settings to the simulator's model of a sidecar, for a connection to ``port``."""
    settings = sidecar_settings(run)
    family = run.family
    if run.variant.sidecar.front_port:
        proxy = front_proxy(run.variant, settings)
        return ProxyModel(
            uid=proxy.uid,
            gid=proxy.uid,
            inbound_port=proxy.port,
            transparent=False,
            connect_to=(address_to_int(proxy.backend[family]), proxy.backend_port),
            uses_client_address=proxy.original_source,
        )
    connects_to_loopback = settings.connect_to == "loopback"
    keeps_source = settings.original_source
    return ProxyModel(
        uid=settings.uid or 0,
        gid=settings.gid or 0,
        inbound_port=settings.inbound_ports.first,
        outbound_port=settings.outbound_port,
        transparent=settings.transparent,
        connect_to=(address_to_int(ADDRESSES["loopback"][family]), port) if connects_to_loopback else None,
        bind=None if keeps_source or connects_to_loopback else address_to_int(settings.passthrough_address(family)),
        uses_client_address=keeps_source,
        mark=settings.inbound_mark if keeps_source else 0,
    )
