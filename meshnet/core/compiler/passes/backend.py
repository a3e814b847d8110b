"""On a backend, route replies through the front proxy (``routing.replyVia``) instead of straight to the client."""

from meshnet.core.compiler.draft import INPUT_CHAIN, OUTPUT_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.spec import Routing
from meshnet.core.rules.extensions.connmark import SetConnectionMark, has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.mark import set_mark
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.extensions.protocol import TRANSPORTS
from meshnet.core.rules.match import Match, Target


def route_replies(draft: Draft) -> None:
    backend = draft.intent.backend
    if backend is None:
        return
    draft = draft.limited_to(backend.families)
    routing = backend.routing
    mark = backend.mark
    priority = draft.facts.rule_priority + 1  # replies to a proxy on this host take precedence
    devices = dict(draft.facts.reply_devices)
    for family, (proxy,) in draft.group_by_family(routing.reply_via):
        default = Cidr(family, network=0, prefix=0)
        draft.local_routes.append(
            Route(default, routing.reply_table, kind="unicast", device=devices.get(proxy, ""), gateway=proxy.address)
        )
        if backend.routes_by_mark:
            draft.policy_rules.append(PolicyRule(family, mark, routing.reply_table, priority))
            continue
        draft.policy_rules += (
            PolicyRule(family, None, routing.reply_table, priority, incoming="lo", source_ports=ports)
            for ports in merge_ranges(tuple((entry.first, entry.last) for entry in routing.reply_ports))
        )
    if routing.reply_macs and backend.uses_label:
        _label_connections_from_proxy(draft, routing, mark)
    elif routing.reply_macs:
        _mark_connections_from_proxy(draft, routing, mark)
    elif backend.is_beside_tproxy:
        _label_connections_to_own_servers(draft, routing, mark)


def _label_connections_to_own_servers(draft: Draft, routing: Routing, mark: Mark) -> None:
    """Any packet sets the label, so that open connections keep their route when a TPROXY rule is added."""
    from meshnet.core.compiler.passes.late_marks import mark_replies
    from meshnet.core.model.labels import FROM_FRONT_PROXY
    from meshnet.core.rules.extensions.addrtype import AddressType
    from meshnet.core.rules.extensions.connlabel import SetLabel
    from meshnet.core.rules.extensions.interfaces import Interface

    origin = "routing.replyPorts"
    from_other_host = Interface("in", ("lo",), negated=True)
    to_this_host = AddressType("destination", ("LOCAL",))
    for name, transport in TRANSPORTS.items():
        ports = destination_ports(routing.reply_ports)
        matches: list[Match] = [from_other_host, transport, ports, to_this_host, in_direction("ORIGINAL")]
        draft.add(("mangle", INPUT_CHAIN), f"input.backend.{name}", matches, SetLabel(FROM_FRONT_PROXY), origin)
    mark_replies(draft, "backend", FROM_FRONT_PROXY, None, mark, origin)


def _label_connections_from_proxy(draft: Draft, routing: Routing, mark: Mark) -> None:
    from meshnet.core.compiler.passes.late_marks import mark_replies
    from meshnet.core.model.labels import FROM_FRONT_PROXY
    from meshnet.core.rules.extensions.connlabel import SetLabel

    _remember_connections(draft, routing, SetLabel(FROM_FRONT_PROXY))
    mark_replies(draft, "backend", FROM_FRONT_PROXY, mark, mark, "routing.replyMacs")


def _remember_connections(draft: Draft, routing: Routing, remember: Target) -> None:
    for index, address in enumerate(routing.reply_macs):
        for name, transport in TRANSPORTS.items():
            matches: list[Match] = [transport, destination_ports(routing.reply_ports), in_state("NEW")]
            matches.append(FromMac(address))
            field = f"routing.replyMacs[{index}]"
            draft.add(("mangle", PREROUTING_CHAIN), f"in.backend.{name}-{index}", matches, remember, field)


def _mark_connections_from_proxy(draft: Draft, routing: Routing, mark: Mark) -> None:
    _remember_connections(draft, routing, SetConnectionMark(mark.number, mark.mask))
    reply: list[Match] = [has_connection_mark(mark), in_direction("REPLY")]
    draft.add(("mangle", OUTPUT_CHAIN), "out.backend.reply", reply, set_mark(mark), "routing.replyMacs")
    # The replies of a container with a published port are forwarded.
    draft.add(("mangle", PREROUTING_CHAIN), "in.backend.reply", reply, set_mark(mark), "routing.replyMacs")
