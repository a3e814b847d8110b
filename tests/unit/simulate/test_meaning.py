"""Simulating a spec's rules gives the same result as ``compiler.meaning`` for every flow.

tests/netns/pods/test_meaning*.py checks the same predictions against the kernel.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from hypothesis import given

from meshnet.core.compiler.pipeline import compile_spec, resolve
from meshnet.core.model.cidr import ADDRESS_BITS, parse_address, parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import LOOPBACK_LINK, Address, Link, Listener, NetworkConfig
from meshnet.core.model.routing import (
    Route,
    unicast_route,
)
from meshnet.core.model.value import replace
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.plan import render
from meshnet.core.rules.conversation import ProxyModel
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.trace import ProxyPorts
from meshnet.core.spec.load import load_text
from meshnet.probe.cases.flows import generate_probes
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import SimulatedNamespace
from tests.netns.rigging import pods
from tests.strategies import specs
from tests.unit.probe.layouts import FULL_SPEC, make_layout, spec

if TYPE_CHECKING:
    from meshnet.core.model.spec import Spec
    from meshnet.core.rules.program import Program

CASES = sorted(path for path in (Path(__file__).resolve().parents[2] / "cases").iterdir() if path.is_dir())
RESOLVERS = (parse_cidr("10.96.0.10/32"), parse_cidr("fd00:96::a/128"))
ADDRESSES = {
    "client": pods.CLIENT,
    "pod": pods.POD,
    "second-client": pods.SECOND_CLIENT,
    "second-pod": pods.SECOND_POD,
    "guest": pods.GUEST,
    "guest-pod": pods.GUEST_POD,
    "remote": pods.REMOTE,
    "elsewhere": pods.ELSEWHERE,
    "resolver": pods.RESOLVER,
    "loopback": pods.LOOPBACK,
    "passthrough": pods.PASSTHROUGH,
}


def parse_rendered_rules(program: Program) -> list[Any]:
    steps = steps_for_empty_namespace(render(program))
    return [
        parse_iptables("".join(step.text for step in steps if (step.tool, step.family) == ("restore", family)), family)
        for family in program.families
    ]


def build_pod(program: Program, spec: Spec, links: list[Link], **overrides: Any) -> SimulatedNamespace:
    loopback = [
        Address(item.address.family, item.address.network, ADDRESS_BITS[item.address.family])
        for item in program.loopback_addresses
    ]
    host = NetworkConfig(
        (replace(LOOPBACK_LINK, addresses=(*LOOPBACK_LINK.addresses, *loopback)), *links),
        (
            *(unicast_route(parse_cidr(cidr), links[0].name) for cidr in ("0.0.0.0/0", "::/0")),
            *(Route(route.destination, route.table) for route in program.local_routes),
        ),
        program.policy_rules,
        forwarding_families=(4, 6),
        **overrides,
    )
    proxies = ProxyPorts(
        spec.inbound.port, spec.outbound.port, spec.dns.port, spec.outbound.udp_port, spec.inbound.udp_port
    )
    return SimulatedNamespace(parse_rendered_rules(program), host, proxies)


def disagreements(source_spec: Spec) -> list[str]:
    facts = Facts(resolvers=RESOLVERS)
    resolved, families = resolve(source_spec, facts)
    names = [*resolved.interfaces.exclude, *resolved.interfaces.guest]
    layout = make_layout(
        *(name.rstrip("+") + "0" if name.endswith("+") else name for name in names if name != "lo"), families=families
    )
    links = [
        Link(link.interface, tuple(Address(family, link.pod[family], 24 if family == 4 else 64) for family in (4, 6)))
        for link in layout.links
    ]
    program = compile_spec(source_spec, facts)
    pod = build_pod(program, resolved, links)
    mismatches = []
    for probe in generate_probes(resolved, layout):
        if probe.link_index and probe.flow.direction == "out":
            continue  # these depend on routes that only the prober sets up
        flow = replace(probe.flow, transparent=True, groups=())
        if flow.to_closed_port:
            result = build_pod(program, resolved, links, assume_listeners=False).walk(flow)
        else:
            result = pod.walk(flow)
        if result.disposition != probe.predicted.disposition:
            mismatches.append(
                f"{probe.name}: {flow}: {result.disposition} ({result.reason}), not {probe.predicted.disposition}"
            )
    return mismatches


@pytest.mark.parametrize("text", ["", FULL_SPEC, "inbound: {mode: redirect}\n", "inbound: {mode: none}\n"])
def test_simulation_matches_prediction(text: str) -> None:
    assert disagreements(spec(text)) == []


@pytest.mark.slow
@given(specs())
def test_simulation_matches_prediction_for_any_spec(source_spec: Spec) -> None:
    assert disagreements(source_spec) == []


def test_wrong_rules_are_detected() -> None:
    """Guards against a check that cannot fail, by using the rules of a different spec."""
    source_spec, other = spec("inbound: {mode: redirect}\n"), spec("inbound: {mode: none}\n")
    resolved, _ = resolve(source_spec, Facts())
    link = Link("mnprobe0", tuple(Address(f, make_layout().main.pod[f], 24 if f == 4 else 64) for f in (4, 6)))
    pod = build_pod(compile_spec(other, Facts()), resolved, [link])
    result = [
        (pod.walk(replace(probe.flow, transparent=True)).disposition, probe.predicted.disposition)
        for probe in generate_probes(resolved, make_layout())
    ]
    assert any(simulated != predicted for simulated, predicted in result)


def case_pod(case: Path) -> tuple[SimulatedNamespace, Spec]:
    table = yaml.safe_load((case / "flows.yaml").read_text())
    source_spec = load_text((case / "spec.yaml").read_text(), "spec.yaml")
    facts = Facts(resolvers=(parse_cidr(pods.RESOLVER[4]), parse_cidr(pods.RESOLVER[6])))
    resolved, _ = resolve(source_spec, facts)
    interfaces = {"eth0": pods.POD}
    for extra in table.get("setup", ()):
        interfaces |= {"eth1": pods.SECOND_POD} if extra == "second" else {"vm0": pods.GUEST_POD}
    links = [
        Link(name, tuple(Address(f, parse_address(addresses[f])[1], 24 if f == 4 else 64) for f in (4, 6)))
        for name, addresses in interfaces.items()
    ]
    listeners = (
        Listener("inbound-proxy", "tcp", 15006, transparent=True),
        Listener("outbound-proxy", "tcp", 15001),
        Listener("outbound-proxy", "udp", 15001),
        Listener("application", "udp", 443),
        Listener("dns-proxy", "tcp", 15053),
        Listener("dns-proxy", "udp", 15053, transparent=True),
    )
    return build_pod(compile_spec(source_spec, facts), resolved, links, listeners=listeners), resolved


CLIENT_SIDE_HOSTS = ("client", "remote", "elsewhere", "resolver")
"""Connections from the client to these destinations never pass through the pod."""


def load_flows(case: Path) -> list[tuple[dict[str, Any], int]]:
    table = yaml.safe_load((case / "flows.yaml").read_text())
    flows = [flow for flow in table["flows"] if flow["from"] != "client" or flow["to"] not in CLIENT_SIDE_HOSTS]
    return [(flow, family) for flow in flows for family in flow.get("families", (4, 6))]


def build_flow(flow: dict[str, Any], family: int, pod: SimulatedNamespace) -> Flow:
    def number(name: str) -> int:
        return parse_address(ADDRESSES[name][family] if name in ADDRESSES else name)[1]

    destination = number(flow["to"])
    if flow["from"] != "pod":
        sender = "second-client" if flow["to"] == "second-pod" else flow["from"]
        link = {"second-client": "eth1", "guest": "vm0"}.get(sender, "eth0")
        source = number(flow.get("source") or sender)
        return Flow("in", family, flow.get("transport", "tcp"), source, destination, flow["port"], link)
    route = pod.routing(family).find(destination, 0, flow.get("mark", 0), "lo", uid=flow.get("uid", 0))
    link = next((link for link in pod.network.links if route and link.name == route.link), None)
    default_source = (
        destination if route is None or route.kind == "local" else (link.primary_address(family) if link else 0)
    )
    source = number(flow["source"]) if "source" in flow else default_source
    ids = flow.get("uid", 0), flow.get("gid", 0), flow.get("mark", 0)
    return Flow(
        "out", family, flow.get("transport", "tcp"), source, destination, flow["port"], "", *ids, transparent=True
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", CASES, ids=lambda path: path.name)
def test_flows_of_each_case_reach_the_expected_destination(case: Path) -> None:
    pod, _ = case_pod(case)
    mismatches = []
    for flow, family in load_flows(case):
        sent = build_flow(flow, family, pod)
        trace = pod.walk(sent)
        receiver_by_end = {"left": "remote", "forwarded": "remote", "rejected": "refused"}
        receiver = trace.socket or receiver_by_end.get(trace.end, trace.reason)
        seen_as = flow.get("seen-as")
        expected_source = (
            parse_address(ADDRESSES[seen_as][family] if seen_as in ADDRESSES else seen_as)[1]
            if seen_as
            else trace.source
        )
        if (receiver or "application", trace.source) != (flow["lands"], expected_source):
            mismatches.append(f"IPv{family} {flow}: {receiver} ({trace.reason})")
    assert not mismatches, "\n".join(mismatches)


@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("original", [True, False])
def test_conversation_through_compiled_rules(mode: str, family: int, original: bool) -> None:
    """In both modes, the application sees the client's address or the passthrough address, as configured."""
    source_spec = spec(f"inbound: {{mode: {mode}, originalSource: {str(original).lower()}}}\n")
    link = Link("eth0", tuple(Address(f, parse_address(pods.POD[f])[1], 24 if f == 4 else 64) for f in (4, 6)))
    pod = build_pod(compile_spec(source_spec, Facts()), source_spec, [link], listeners=(
        Listener("sidecar", "tcp", 15006, transparent=True, uid=1337, gid=1337),
        Listener("sidecar", "tcp", 15001, uid=1337, gid=1337),
    ))  # fmt: skip
    client, pod_address = (parse_address(addresses[family])[1] for addresses in (pods.CLIENT, pods.POD))
    passthrough = parse_address(pods.PASSTHROUGH[family])[1]
    sidecar = ProxyModel(
        uses_client_address=original, mark=0x539 if original else 0, bind=None if original else passthrough
    )
    conversation = simulate_connection(pod, Flow("in", family, "tcp", client, pod_address, 80, "eth0"), sidecar)
    assert (conversation.disposition, conversation.app_sees) == (
        "inbound-proxy",
        client if original else passthrough,
    ), conversation.summary
    out = Flow("out", family, "tcp", pod_address, parse_address(pods.REMOTE[family])[1], 443, "eth0", 1000, 1000)
    conversation = simulate_connection(pod, out, sidecar)
    assert (conversation.disposition, conversation.app_sees) == ("outbound-proxy", None), conversation.summary
    assert "reaches the server" in conversation.summary


@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_the_exceptions_for_istio_s_proxy(mode):
    text = f"""
inbound: {{mode: {mode}, validationPort: 15002}}
outbound: {{excludeCidrs: [0.0.0.0/1, 192.0.0.0/8, "2001::/16"], excludePorts: [3306], excludeGroups: [5]}}
interfaces: {{guest: [vm0]}}
dns: {{capture: all}}
"""
    assert disagreements(spec(text)) == []
    assert disagreements(spec(text.replace('0.0.0.0/1, 192.0.0.0/8, "2001::/16"', "11.0.0.0/8"))) == []


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("inbound", "rest"),
    [
        ("ports: []", "dns: {capture: all}"),
        ("ports: [53, 81, 15020]", "dns: {capture: all}"),
        ("excludePorts: [80], excludeSources: [0.0.0.0/1]", "interfaces: {guest: [vm0], exclude: [vm+]}"),
        ("ports: [80]", "interfaces: {guest: [vm0]}\noutbound: {cidrs: [11.0.0.0/8], ports: [443]}"),
        ("ports: [80]", "dns: {capture: all}\noutbound: {excludeCidrs: [128.0.0.0/1], otherwise: reject, groups: [5]}"),
        ("ports: [80]", "dns: {capture: all}\noutbound: {excludeCidrs: [128.0.0.0/1], users: [1000]}"),
        ("ports: [80]", "interfaces: {guest: [vm0], exclude: [vm0]}\noutbound: {excludePorts: [443], users: [1000]}"),
    ],
)
def test_istio_s_order_of_exclusions(inbound, rest):
    assert disagreements(spec(f"inbound: {{mode: redirect, validationPort: 15002, {inbound}}}\n{rest}\n")) == []
