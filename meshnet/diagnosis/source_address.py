"""Say where a client's address is lost, who is responsible, and how to keep it."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Flow
from meshnet.core.rules.conversation import ConversationTrace
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import TRANSPORTS
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.trace import Hop, Trace
from meshnet.diagnosis.conversations.capture_rules import changes_destination, changes_source
from meshnet.diagnosis.mesh import ISTIO_KEEP_ADDRESS, Mesh
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.stack.routing import Routing, is_loopback

SERVICE_NAME = re.compile(r"(?:^| )([a-z0-9-]+/[a-z0-9-]+)")
SERVICE_CHAIN = re.compile(r"(?:service|external|endpoint|local)-[A-Z0-9]{8}-([a-z0-9-]+/[a-z0-9-]+)")
FAILURES = ("loop", "lost-reply", "dropped", "rejected", "undecided")  # worst first
MARK_CHAINS = ("KUBE-MARK-MASQ", "mark-for-masquerade")
ENGINES = {"netavark": "podman", "podman": "podman", "cni-": "a CNI plugin", "docker": "Docker"}
PORT_FORWARDERS = {
    "docker-proxy": "connect from another host, in an IP family that the container has, or use --network host",
    "rootlessport": "use --network pasta, or --network slirp4netns:port_handler=slirp4netns",
    "rootlesskit": "set DOCKERD_ROOTLESS_ROOTLESSKIT_PORT_DRIVER=slirp4netns",
}


@dataclass(frozen=True, slots=True)
class SourceChange:
    """A change of a connection's source address.

    The ``receiver`` sees the address ``seen`` instead of ``original``. ``seen`` is None if it is unknown.
    ``rule`` changed the address, and ``position`` is its table, chain and number. ``marked_at`` is the position of the
    rule that selected the packet for it, and ``service`` is the Kubernetes Service.
    """

    original: str
    seen: str | None
    receiver: str
    reason: str
    fix: str
    position: str = ""
    rule: str = ""
    marked_at: str = ""
    service: str = ""

    @property
    def summary(self) -> str:
        seen = self.seen or "an address of this host"
        return f"the {self.receiver} sees {seen} instead of {self.original}: {self.reason}; {self.fix}"


def find_source_change(flow: Flow, trace: Trace, rules: LoadedRules) -> SourceChange | None:
    """Return the source NAT on a packet's path. Without the host's addresses, MASQUERADE's choice is unknown."""
    hop = next(filter(changes_source, reversed(trace.hops)), None)
    if hop is None or trace.source == flow.source:
        return None
    target = hop.target
    assert hop.rule is not None and isinstance(target, Translate)
    change = SourceChange(
        format_address(flow.family, flow.source),
        format_address(flow.family, trace.source) if rules.network or target.addresses else None,
        "receiver",
        f"a {target.kind} rule rewrites the source",
        "exempt this traffic from the rule, if the receiver routes its replies through this host",
        _position(hop),
        hop.rule.display_text,
        service=_service(trace),
    )
    if not change.service:
        return _blame_engine(change, flow, trace, hop)
    if hop.chain == "KUBE-POSTROUTING" or hop.table.endswith(" kube-proxy"):
        return _blame_kube_proxy(change, flow, trace)
    return change


def _position(hop: Hop) -> str:
    return f"{hop.table} {hop.chain}:{hop.number}"


def _service(trace: Trace) -> str:
    """Return the Service's name. In large clusters, kube-proxy omits most comments, but not the first one."""
    for hop in trace.hops:
        comment = hop.rule.comment if hop.rule and hop.chain.startswith("KUBE-") else ""
        if match := SERVICE_CHAIN.match(hop.chain) or SERVICE_NAME.search(comment):
            return match[1]
    return ""


def _blame_kube_proxy(change: SourceChange, flow: Flow, trace: Trace) -> SourceChange:
    hops = trace.hops
    index = next((index for index, hop in enumerate(hops) if hop.chain in MARK_CHAINS), None)
    marker = hops[index - 1] if index else next((hop for hop in hops if hop.mark != flow.mark), hops[-1])
    reason = f"kube-proxy masquerades Service {change.service}"
    if flow.source == trace.destination:
        reason += " when a pod reaches itself"
        fix = "connect to the pod's own address, or use a headless Service"
    elif flow.direction == "out":
        reason += " for clients on the node"
        fix = "connect from a pod, or to the pod's address"
    elif marker.chain.startswith(("KUBE-EXT-", "KUBE-FW-", "KUBE-NODEPORTS", "external-")):
        fix = "set externalTrafficPolicy: Local"
    elif marker.rule is not None and "!" in marker.rule.display_text:
        reason += " for clients outside the pod network"
        fix = "use a NodePort or LoadBalancer with externalTrafficPolicy: Local, or correct kube-proxy's clusterCIDR"
    else:
        fix = "turn off kube-proxy's masqueradeAll; for clients outside the cluster, set externalTrafficPolicy: Local"
    return replace(change, receiver="pod", reason=reason, fix=fix, marked_at=_position(marker))


def _blame_engine(change: SourceChange, flow: Flow, trace: Trace, hop: Hop) -> SourceChange:
    """Name the container engine, if the source NAT rule is one of its own."""
    clues = f"{hop.table} {hop.chain} {change.rule}".lower()
    published_by = [hop.chain for hop in filter(changes_destination, trace.hops)]
    is_hairpin = flow.source == trace.destination and "DOCKER" in published_by
    if is_hairpin or re.search(r"\bbr-[0-9a-f]{12}\b", clues):
        clues += " docker"
    if hop.chain.startswith("CNI-"):
        clues += " ".join((trace.link, flow.interface, *(hop.rule.comment for hop in trace.hops if hop.rule)))
    engine = next((name for clue, name in ENGINES.items() if clue in clues), "")
    if not engine:
        return change
    if not trace.redirected:
        fix = "use the host's network, or route the container's subnet and turn off masquerading"
        return replace(change, reason=f"{engine} masquerades traffic that leaves the container network", fix=fix)
    client = "localhost" if is_loopback(flow.family, flow.source) else "this host and its containers"
    return replace(
        change,
        receiver="container",
        reason=f"{engine} masquerades connections from {client} to published port {flow.port}",
        fix="connect to the container's own address, or from another host",
    )


def find_port_forwarder(flow: Flow, trace: Trace, rules: LoadedRules) -> SourceChange | None:
    """Return the change made by a process that relays a published port, which no rule on the path shows."""
    if trace.end != "delivered" or trace.redirected or trace.socket not in PORT_FORWARDERS:
        return None
    container = published_address(flow, rules)
    seen = None
    if container is not None and rules.network is not None:
        seen = Routing(rules.network, flow.family).default_source(container, mark=0, uid=0)
    return SourceChange(
        format_address(flow.family, flow.source),
        None if seen is None else format_address(flow.family, seen),
        "container",
        f"{trace.socket} relays published port {flow.port} over a new connection",
        PORT_FORWARDERS[trace.socket],
    )


def published_address(flow: Flow, rules: LoadedRules) -> int | None:
    """Return the address of the container for which Docker publishes the flow's port."""
    chains = (table.chain("DOCKER") for table in rules.ruleset(flow.family).tables)
    port = Port("destination", ((flow.port, flow.port),))
    for rule in (rule for chain in chains if chain is not None for rule in chain.rules):
        is_for_flow = port in rule.matches and TRANSPORTS.get(flow.transport) in rule.matches
        if is_for_flow and isinstance(rule.target, Translate):
            return rule.target.addresses[0] if rule.target.addresses else None
    return None


def find_connection_change(
    flow: Flow, connection: ConversationTrace, rules: LoadedRules, mesh: Mesh | None = None
) -> SourceChange | None:
    """Return where a whole connection loses the client's address: in a NAT rule, or in the sidecar."""
    upstream = [step.trace for step in connection.steps if step.by_sidecar]
    first = connection.steps[0].trace
    if connection.app_sees == flow.source or connection.disposition in FAILURES:
        return None
    if change := find_source_change(flow, upstream[-1] if upstream else first, rules):
        return change
    if connection.app_sees is None or not upstream:
        return None
    is_istio = mesh is not None and mesh.is_istio_sidecar
    if rules.spec is not None:
        fix = "set inbound.mode: tproxy and inbound.originalSource: true"
    elif is_istio or any("istio" in hop.chain.lower() for hop in first.hops):
        fix = ISTIO_KEEP_ADDRESS
    else:
        fix = "let the proxy bind the client's address, or pass it on with the PROXY protocol or X-Forwarded-For"
    captures = (hop for hop in first.hops if isinstance(hop.target, Tproxy) or changes_destination(hop))
    position, rule = next(((_position(hop), hop.rule.display_text) for hop in captures if hop.rule), ("", ""))
    original = format_address(flow.family, flow.source)
    seen = format_address(flow.family, connection.app_sees)
    return SourceChange(original, seen, "application", "the sidecar opens a new connection", fix, position, rule)
