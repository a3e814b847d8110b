"""Inbound interception, using REDIRECT in the nat table or TPROXY in the mangle table.

The inbound chain selects traffic by port and source. It handles external connections and also own-pod connections,
which the sidecar opens to the address of its own pod.
"""

from __future__ import annotations

from meshnet.core.compiler.common import (
    TO_THIS_HOST,
    captures_dns,
    has_own_pod_only_traffic,
    may_serve_guest,
    not_to_loopback,
    sidecar_identities,
)
from meshnet.core.compiler.draft import (
    DIVERT_CHAIN,
    INBOUND_CHAIN,
    MATCH_ALL,
    OUTPUT_CHAIN,
    OWN_POD_CHAIN,
    PREROUTING_CHAIN,
    Draft,
)
from meshnet.core.compiler.passes import port_clash
from meshnet.core.compiler.passes.port_clash import taken_by_tproxy
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import SIDECAR_AGENT_PORTS
from meshnet.core.model.ports import PortRange
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import source
from meshnet.core.rules.extensions.connmark import SetConnectionMark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE, Interface
from meshnet.core.rules.extensions.mark import has_mark, set_mark
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.core.rules.extensions.tproxy import tproxy_to
from meshnet.core.rules.extensions.verdicts import Accept, Jump, Return
from meshnet.core.rules.match import Match, Target

TO_POD = (Interface("in", ("lo",), negated=True), TO_THIS_HOST)


def intercept_with_redirect(draft: Draft) -> None:
    """Intercept inbound connections in REDIRECT mode."""
    spec = draft.spec
    if spec.inbound.mode != "redirect" or not spec.inbound.active:
        return
    draft.add(("nat", PREROUTING_CHAIN), "in.redirect.enter", [TCP], Jump(INBOUND_CHAIN), "inbound.mode")
    add_exclusions(draft, ("nat", INBOUND_CHAIN))
    target = redirect_to(spec.inbound.port)
    draft.add(("nat", INBOUND_CHAIN), "in.redirect.capture", [TCP, *port_matches(draft)], target, "inbound.ports")


def redirect_own_pod(draft: Draft) -> None:
    """In REDIRECT mode, send own-pod connections through the inbound chain, as if they came from outside.

    These rules must come before the RETURN rules that exclude all of the sidecar's traffic.
    """
    spec = draft.spec
    inbound = spec.inbound
    skipped_ports = []
    if inbound.redirects_own_pod_like_istio and captures_dns(spec):
        skipped_ports.append(53)  # Istio's DNS proxy may forward to a server in its own pod, and speaks no TLS
    if inbound.mode == "redirect" and _intercepts_own_pod(draft):
        _add_own_pod_rules(draft, "out.own-pod.", skipped_ports, Jump(INBOUND_CHAIN))
    if not has_own_pod_only_traffic(spec):
        return
    # Istio's proxy speaks TLS to its pod on any of the application's ports, even if the inbound chain excludes it.
    skipped_ports += SIDECAR_AGENT_PORTS
    if inbound.tunnel_port is not None:
        skipped_ports.append(inbound.tunnel_port)
    _add_own_pod_rules(draft, "out.own-pod.rest-", skipped_ports, redirect_to(inbound.port))


def _add_own_pod_rules(draft: Draft, id_prefix: str, skipped_ports: list[int], target: Target) -> None:
    """Add nat rules that send the sidecar's connections to its own pod to ``target``."""
    other_ports = _except_ports(*skipped_ports)
    for id_suffix, spec_field, from_sidecar in sidecar_identities(draft.spec):
        for family in draft.families:
            # The kernel routes the pod's own addresses over lo, so the rule needn't know them.
            matches: list[Match] = [not_to_loopback(family), TO_LOOPBACK_INTERFACE, TCP, *other_ports, from_sidecar]
            draft.add(("nat", OUTPUT_CHAIN), id_prefix + id_suffix, matches, target, spec_field, family)


def _except_ports(*numbers: int) -> list[Match]:
    ranges = [PortRange(number, number) for number in sorted(set(numbers))]
    return [destination_ports(ranges, negated=True)] if ranges else []


def intercept_with_tproxy(draft: Draft) -> None:
    """Intercept inbound connections in TPROXY mode.

    Conntrack records which connections TPROXY took. Their sockets can't tell, because the ACK that follows a SYN cookie
    has none, and finds the application's listener.
    """
    spec = draft.spec
    if spec.inbound.mode != "tproxy" or not spec.inbound.active:
        return
    _add_tproxy_exemptions(draft)
    draft.add(("mangle", PREROUTING_CHAIN), "in.tproxy.enter", [TCP], Jump(INBOUND_CHAIN), "inbound.mode")
    add_exclusions(draft, ("mangle", INBOUND_CHAIN))
    _divert_to_open_sockets(draft)
    _skip_older_connections(draft)
    port_clash.skip_tproxy(draft, port_matches(draft))
    selected: list[Match] = [TCP, *port_matches(draft)]
    tag = spec.marks.outbound_mark
    set_tag = SetConnectionMark(tag.number, tag.mask)
    draft.add(("mangle", INBOUND_CHAIN), "in.tproxy.tag", selected, set_tag, "inbound.ports")
    _add_tproxy(draft, INBOUND_CHAIN, "in.tproxy.capture", selected)


def _divert_to_open_sockets(draft: Draft) -> None:
    """Deliver the segments of the connections that the sidecar accepted under earlier rules."""
    # A SYN could match an old TIME-WAIT socket, and would then bypass the sidecar.
    established: list[Match] = [TCP, NOT_INITIAL_SYN, in_state("ESTABLISHED"), HasSocket(transparent=True)]
    draft.add(("mangle", INBOUND_CHAIN), "in.tproxy.established", established, Jump(DIVERT_CHAIN), "inbound.mode")
    divert: tuple[TableName, str] = ("mangle", DIVERT_CHAIN)
    if draft.intent.avoids_marks:
        draft.add(divert, "in.tproxy.accept-unmarked", TO_POD, Accept(), "inbound.mode")
    draft.add(divert, "in.tproxy.mark", MATCH_ALL, set_mark(draft.spec.marks.inbound_mark), "marks.inbound")
    draft.add(divert, "in.tproxy.accept", MATCH_ALL, Accept(), "inbound.mode")


def _skip_older_connections(draft: Draft) -> None:
    """Exempt the connections that conntrack knows, and that were never intercepted. TPROXY would drop their packets."""
    if draft.spec.enrol != "new-connections":
        return
    not_taken = replace(taken_by_tproxy(draft.spec), negated=True)
    older: list[Match] = [TCP, NOT_INITIAL_SYN, in_state("ESTABLISHED"), not_taken]
    draft.add(("mangle", INBOUND_CHAIN), "in.tproxy.mid-stream", older, Return(), "enrol")


def _deliver_early(draft: Draft) -> None:
    """Hand an intercepted connection's later segments straight to TPROXY, which finds their socket or the listener."""
    later = [TCP, NOT_INITIAL_SYN, taken_by_tproxy(draft.spec), in_state("DNAT", negated=True)]
    _add_tproxy(draft, PREROUTING_CHAIN, "in.early.capture", later)


def _add_tproxy(draft: Draft, chain: str, rule_id: str, matches: list[Match]) -> None:
    """Hand the matching packets to the inbound listener, or to their connection's socket."""
    listener = draft.spec.inbound.port.first
    mark = draft.spec.marks.inbound_mark
    if draft.intent.avoids_marks:
        without_mark = tproxy_to(listener, replace(mark, number=0))
        draft.add(("mangle", chain), f"{rule_id}-unmarked", [*matches, *TO_POD], without_mark, "inbound.ports")
    draft.add(("mangle", chain), rule_id, matches, tproxy_to(listener, mark), "inbound.ports")


def _keep_from_guest(draft: Draft) -> None:
    """Deliver an intercepted connection locally, although the pod's DNAT has given it a VM's address after TPROXY."""
    if not may_serve_guest(draft.spec) or draft.intent.avoids_marks:
        return
    deliver_locally = set_mark(draft.spec.marks.inbound_mark)
    matches = [TCP, taken_by_tproxy(draft.spec), in_state("DNAT")]
    draft.add(("mangle", PREROUTING_CHAIN), "in.vm.client", matches, deliver_locally, "interfaces.guest")


def _add_tproxy_exemptions(draft: Draft) -> None:
    """Add RETURN rules for incoming packets that TPROXY must not intercept."""
    # On lo, only own-pod connections are intercepted. They carry the outbound mark, so skip packets without it.
    unmarked_on_lo: list[Match] = [Interface("in", ("lo",)), has_mark(draft.spec.marks.outbound_mark, negated=True)]
    draft.add(("mangle", PREROUTING_CHAIN), "in.tproxy.loopback", unmarked_on_lo, Return(), "inbound.mode")
    _deliver_early(draft)
    # Skip replies. A reply to a VM or nested container has no local socket, so TPROXY would treat it as new.
    reply: list[Match] = [TCP, in_direction("REPLY")]
    draft.add(("mangle", PREROUTING_CHAIN), "in.tproxy.reply", reply, Return(), "inbound.mode")
    _keep_from_guest(draft)
    # Skip connections that were opened in REDIRECT mode, so that they survive a switch to TPROXY mode.
    translated: list[Match] = [TCP, in_state("DNAT")]
    if port_clash.has_socket_clash(draft):
        # After a clash, only TPROXY finds the listener for a SYN that reuses the entry of a reset connection. An
        # unanswered SYN must miss it instead, to reach and end the TIME-WAIT socket that is in its way.
        unanswered = [*translated, in_state("NEW")]
        draft.add(("mangle", PREROUTING_CHAIN), "in.clash.unanswered", unanswered, Return(), "inbound.mode")
        translated = [TCP, NOT_INITIAL_SYN, in_state("DNAT")]
    draft.add(("mangle", PREROUTING_CHAIN), "in.tproxy.translated", translated, Return(), "inbound.mode")


def add_own_pod_jump(draft: Draft) -> None:
    """In TPROXY mode, send TCP packets on ``lo`` to the chain that marks own-pod connections.

    Replies are skipped, because marking the sidecar's replies would divert them back to the sidecar.
    """
    if draft.spec.inbound.mode != "tproxy" or not _intercepts_own_pod(draft):
        return
    matches: list[Match] = [TO_LOOPBACK_INTERFACE, TCP, in_direction("ORIGINAL")]
    draft.add(("mangle", OUTPUT_CHAIN), "out.own-pod.enter", matches, Jump(OWN_POD_CHAIN), "inbound.mode")


def mark_own_pod(draft: Draft) -> None:
    """In TPROXY mode, mark own-pod connections so that they are intercepted when they come back in on ``lo``."""
    if draft.spec.inbound.mode != "tproxy" or not _intercepts_own_pod(draft):
        return
    mark = draft.spec.marks.outbound_mark
    for suffix, spec_field, from_sidecar in sidecar_identities(draft.spec):
        for family in draft.families:
            matches: list[Match] = [not_to_loopback(family), from_sidecar]
            draft.add(("mangle", OWN_POD_CHAIN), f"self.own-pod.{suffix}", matches, set_mark(mark), spec_field, family)


def _intercepts_own_pod(draft: Draft) -> bool:
    """Return whether own-pod connections go through the inbound listener."""
    return draft.spec.inbound.active and draft.spec.inbound.own_pod


def add_exclusions(draft: Draft, chain: tuple[TableName, str], id_prefix: str = "in.exclude") -> None:
    """Add RETURN rules for the excluded sources, the tunnel port and the excluded ports."""
    inbound = draft.spec.inbound
    for family, cidrs in draft.group_by_family(inbound.excluded_cidrs):
        draft.add(chain, f"{id_prefix}.sources", [source(cidrs)], Return(), "inbound.excludeSources", family)
    if inbound.tunnel_port is not None:
        tunnel = destination_ports((PortRange(inbound.tunnel_port, inbound.tunnel_port),))
        draft.add(chain, f"{id_prefix}.tunnel", [TCP, tunnel], Return(), "inbound.tunnelPort")
    if inbound.exclude_ports:
        matches: list[Match] = [TCP, destination_ports(inbound.exclude_ports)]
        draft.add(chain, f"{id_prefix}.ports", matches, Return(), "inbound.excludePorts")


def port_matches(draft: Draft) -> tuple[Match, ...]:
    """Return the matches for ``inbound.ports``, which are empty if all ports are intercepted."""
    ports = draft.spec.inbound.ports
    return () if ports == "*" else (destination_ports(ports),)
