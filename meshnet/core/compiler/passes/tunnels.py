"""Both ends of a tunnel that keeps the client's address: ``action: forward``, and ``routing.replyInterfaces``.

A reply interface has its own conntrack label, so a connection from a tunnel can be captured or rejected too. The
interface's routes and MTU come from the facts about the namespace.
"""

from __future__ import annotations

from binascii import crc32

from meshnet.core.compiler.draft import FORWARD_CHAIN, POSTROUTING_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.compiler.passes import late_marks
from meshnet.core.model import labels
from meshnet.core.model.captures import Addresses, Capture
from meshnet.core.model.cidr import Family
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import CHAIN_PREFIX, FALLBACK_PRIORITY, LAST_NAT_CHAIN, MARK_MASK
from meshnet.core.model.reply_links import ReplyLink, Slot, UdpSource, assign_slots
from meshnet.core.model.routing import ROUTABLE_PORTS, PolicyRule
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address, destination
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel, lacks_label
from meshnet.core.rules.extensions.connmark import SetConnectionMark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mark import has_mark, set_mark
from meshnet.core.rules.extensions.nat import KEEP_SOURCE, MASQUERADE, Translate
from meshnet.core.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import SYN, TCP_FLAGS, TcpFlags
from meshnet.core.rules.extensions.tcpmss import clamp_mss
from meshnet.core.rules.extensions.verdicts import Drop, Return
from meshnet.core.rules.match import Match

FIELD = "routing.replyInterfaces"
HANDSHAKE = (TCP, TcpFlags(SYN | TCP_FLAGS["RST"], SYN))
HEADER_BYTES: dict[Family, int] = {4: 40, 6: 60}
UNUSED_BITS = 0xA00
"""No connection mark of meshnet's has these bits, but mwan3's most common ones do."""


def forwarding_chain(draft: Draft, capture: Capture) -> str:
    """Return the nat chain that sends a connection to the capture's address, and add it if it is new."""
    key = (*map(str, capture.addresses), capture.port, *(() if capture.hairpin is None else ("hairpin",)))
    label = f"{crc32(repr(key).encode()):08x}"
    name = f"{CHAIN_PREFIX}TO_{label.upper()}"
    draft = draft.limited_to(draft.intent.families)
    origin = capture.origin
    if draft.rules(("nat", name)):
        return name
    rejected = [HasLabel(labels.REJECTED)]
    draft.add(("nat", name), f"in.forward.rejected-{label}", rejected, Return(), origin)
    draft.add(("nat", name), f"in.forward.mark-{label}", [], SetLabel(labels.FORWARDED), origin)
    _add_hairpin(draft, capture, name, label)
    ports = (capture.port, capture.port) if capture.port else None
    for address in capture.addresses:
        target = Translate("DNAT", (address.network, address.network), ports)
        for transport, match in TRANSPORTS.items():
            draft.add(("nat", name), f"in.forward.{transport}-{label}", [match], target, origin, address.family)
    forwarded = HasLabel(labels.FORWARDED)
    if not any(forwarded in rule.matches for rule in draft.rules(("mangle", FORWARD_CHAIN))):
        # Many networks lose the ICMP error that would tell a client about the tunnel's MTU.
        draft.add(("mangle", FORWARD_CHAIN), "in.forward.mss", [*HANDSHAKE, forwarded], clamp_mss(), origin)
        _keep_source(draft, "post.forward.keep", [forwarded], origin)
    return name


def _add_hairpin(draft: Draft, capture: Capture, chain: str, label: str) -> None:
    """Give this host's address to the clients that the server would otherwise answer directly."""
    if capture.hairpin is None or capture.hairpin == Addresses():
        return
    for family in draft.families:
        if ranges := capture.hairpin.ranges(family):
            clients = [Address("source", ranges)]
            select = SetLabel(labels.HAIRPIN)
            draft.add(("nat", chain), f"in.forward.hairpin-{label}", clients, select, capture.origin, family)
    rules = draft.rules(("nat", POSTROUTING_CHAIN))
    selected = (HasLabel(labels.HAIRPIN),)
    if not rules or rules[0].matches != selected:
        draft.add(("nat", POSTROUTING_CHAIN), "post.forward.hairpin", selected, MASQUERADE, capture.origin)
        rules.insert(0, rules.pop())  # before the rules that keep the source


def route_replies(draft: Draft) -> None:
    draft = draft.limited_to(draft.intent.families)
    links = {link.name: link for link in draft.facts.reply_links}
    for name, slot in assign_slots(draft.intent.reply_interfaces).items():
        link = links.get(name) or ReplyLink.assumed(name)
        _mark(draft, link, slot)
        _add_routes(draft, link, slot)
        for source in link.udp_sources:
            if not (source.obstacle or draft.spec.inbound.udp_active):
                _lead_to_source(draft, name, slot, source)


def _lead_to_source(draft: Draft, name: str, slot: Slot, source: UdpSource) -> None:
    """Deliver datagrams for a server on all addresses to the address that it will answer from.

    Otherwise, its reply would match no conntrack entry, and leave by the default route. This follows other programs'
    DNAT, because a container engine also listens on the ports that it publishes.
    """
    step = f"reply-link.{slot.number}.udp"
    family = source.family
    number = source.address.network
    arriving: list[Match] = [Interface("in", (name,)), UDP]
    request = [*arriving, destination(source.link_addresses)]
    exempt: dict[str, Match] = {"captured": HasLabel(labels.SEALED), "bound": HasSocket(is_full=True)}
    if source.peers:
        exempt["peer"] = Address("source", Addresses.of(source.peers).ranges(family))
    for reason, match in exempt.items():
        draft.add(("nat", LAST_NAT_CHAIN), f"in.{step}-{reason}", [*arriving, match], Return(), FIELD, family)
    to_server = [*request, HasSocket(wildcard=True)]
    translate = Translate("DNAT", (number, number))
    draft.add(("nat", LAST_NAT_CHAIN), f"in.{step}-source", to_server, translate, FIELD, family)
    # After a new lease, and until the rules follow it, the address may be another host's.
    stale = [*arriving, destination((source.address,)), in_state("DNAT")]
    draft.add(("mangle", FORWARD_CHAIN), f"forward.{step}-stale", stale, Drop(), FIELD, family)


def _mark(draft: Draft, link: ReplyLink, slot: Slot) -> None:
    step = f"reply-link.{slot.number}"
    mark = slot.connection_mark
    label = labels.REPLY_LINKS[slot.number]
    from_link = HasLabel(label)
    # Not only the first packet, so that a connection that is older than these rules is answered too.
    arriving = [Interface("in", (link.name,)), in_direction("ORIGINAL")]
    draft.add(("mangle", PREROUTING_CHAIN), f"in.{step}.remember", arriving, SetLabel(label), FIELD)
    has_no_room = [*arriving, lacks_label(label)]
    by_mark = SetConnectionMark(mark.number, mark.mask)
    draft.add(("mangle", PREROUTING_CHAIN), f"in.{step}.earlier", has_no_room, by_mark, FIELD)
    late_marks.mark_replies(draft, step, label, Mark(mark.number, mark.mask | UNUSED_BITS), slot.packet_mark, FIELD)
    for direction, chain in late_marks.EARLY_CHAINS.items():
        # A server takes its segment size from the route without the mark, and a container from its own link.
        if link.mtu > max(HEADER_BYTES.values()):
            for family in draft.families:
                clamp = clamp_mss(min(link.mtu, 0xFFFF) - HEADER_BYTES[family])
                draft.add(("mangle", chain), f"{direction}.{step}.mss", [*HANDSHAKE, from_link], clamp, FIELD, family)
    # VXLAN and Geneve route the outer packet by the same mark, which would lead back into the tunnel.
    routed = [has_mark(slot.packet_mark)]
    unmark = set_mark(Mark(0, MARK_MASK))
    draft.add(("mangle", POSTROUTING_CHAIN), f"post.{step}.unmark", routed, unmark, FIELD)
    # Connections that only pass through, as from a VPN's clients to the internet, still need MASQUERADE.
    _keep_source(draft, f"post.{step}.keep", [from_link, in_state("DNAT")], FIELD)


def _add_routes(draft: Draft, link: ReplyLink, slot: Slot) -> None:
    families = {*draft.families} & {*draft.facts.families}
    routes = [replace(route, table=slot.table) for route in link.routes if route.family in families]
    draft.local_routes += routes
    priority = draft.facts.rule_priority + 1  # replies to a proxy on this host take precedence
    for family in sorted({route.family for route in routes}):
        draft.policy_rules.append(PolicyRule(family, slot.packet_mark, slot.table, priority))
        # A local reply needs some route before any rule can mark it. IPv6 would also use this one for the host's own
        # connections, which have no source port yet.
        fallback = PolicyRule(family, None, slot.table, FALLBACK_PRIORITY, incoming="lo")
        fallback = replace(fallback, source_ports=ROUTABLE_PORTS) if family == 6 else fallback
        draft.policy_rules += (replace(fallback, source=own) for own in link.unrouted if own.family == family)


def _keep_source(draft: Draft, rule_id: str, matches: list[Match], origin: str) -> None:
    """The first NAT decision is final, in every table. This one changes nothing, and so overrides MASQUERADE."""
    for name, transport in TRANSPORTS.items():
        draft.add(("nat", POSTROUTING_CHAIN), f"{rule_id}-{name}", [transport, *matches], KEEP_SOURCE, origin)
