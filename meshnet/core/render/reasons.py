"""Why each rule and route exists, for ``compile -v`` and the lab. The per-pod programs never import this module."""

from __future__ import annotations

from fnmatch import fnmatchcase

from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route
from meshnet.core.model.rule_id import NO_LISTENER_SUFFIX, RuleId
from meshnet.core.render.pod_reasons import POD_REASONS

# Patterns of rule ids, separated by spaces: the reason. The first row that matches decides, after POD_REASONS.
RULE_REASONS = {
    "*.entry": "Send the packets of this hook through meshnet's chain.",
    "*.translation.keep": "Keep conntrack and NAT on. Connections that an earlier spec redirected need them.",
    # Closed ports
    "*.closed-port.enter": "Look for the application's listener when a SYN arrives for this pod. After TPROXY or "
    "REDIRECT, the lookup would find the proxy's, and every port would look open.",
    "*.closed-port.listening": "A socket matches this SYN, so intercept it as usual. Without this rule, open ports "
    "would be refused too.",
    "*.closed-port.exclude.sources": "Leave a SYN from an excluded client to the kernel. Otherwise it would be refused "
    "even if another program's NAT serves its port.",
    "*.closed-port.exclude.tunnel": "Leave a SYN for the tunnel port to the kernel. Otherwise it would be refused even "
    "if another program's NAT serves that port.",
    "*.closed-port.exclude.ports": "Leave a SYN for an excluded port to the kernel. Otherwise it would be refused even "
    "if another program's NAT serves that port.",
    "*.closed-port.mark": "Nothing listens for this SYN. Mark it, or the filter table, which alone can reject, would "
    "not recognise it.",
    "*.closed-port.accept": "Keep the marked SYN away from TPROXY and later mangle rules. They would overwrite the "
    "mark, and the proxy would accept the connection.",
    "*.input.closed-port.reset": "Refuse the marked SYN with a reset. Otherwise the proxy would accept it after "
    "REDIRECT, or it could bypass the proxy and reach an application that has just started.",
    "*.forward.closed-port.reset": "Refuse the marked SYN if another program's DNAT sends it out of the pod. It would "
    "otherwise reach that server without the proxy.",
    # The client's address
    "*.original-source.save *.source.save": "The proxy marks its connection to the application. Copy that mark to the "
    "conntrack entry, where the replies can find it.",
    "*.original-source.restore *.source.restore": "Copy the connection's mark to the application's replies. The policy "
    "rule then delivers them to the proxy, instead of sending them to the client.",
    "*.original-source.done *.source.done *.return-path.done mangle.in.guard.marked": "Don't intercept the proxy's "
    "connection to the application. It would loop back to the proxy.",
    "*.return-path.keep-*": "Keep the client's address. This NAT changes nothing, but it overrides any MASQUERADE.",
    "*.return-path.reply *.udp.reply": "Mark the replies to a connection that the proxy opened from a client's "
    "address. The policy rule then delivers them to the proxy.",
    "*.return-path.looped": "Keep other raw rules from dropping replies on lo, as Docker's do if the client is a "
    "container.",
    "*.return-path.check *.return-path.*privileged": "In IPv6, any user can send from a foreign address. Deliver "
    "replies only to a transparent socket, which needs privileges.",
    "*.return-path.* *.udp.source-*": "A local connection from a foreign address is a proxy that acts for a client. "
    "Remember it, so that its replies can be recognised.",
    "raw.*.clash.* raw.upstream.* raw.*.upstream.*": "Track the proxy's connections in their own conntrack zone. They "
    "have the client's address, and conntrack would otherwise confuse them with the client's.",
    "*.clash.*": "Port clash: let a client connect from a port that the proxy already uses with that client's address.",
    "*.backend.reply": "Mark the replies to the front proxy's connections, so that they are routed back through it.",
    "*.input.backend.*": "Remember the connections to this host's own servers on routing.replyPorts.",
    "*.backend.*": "Remember the connections that arrive from the front proxy's MAC address (routing.replyMacs).",
    "*.reply-link.*.reply": "Mark the replies, so that they leave by the interface that the client arrived on.",
    "*.reply-link.*.udp-stale": "Drop these datagrams if the default route's address is no longer this host's.",
    "*.reply-link.*.udp-*": "A UDP server on all addresses answers distant clients from the default route's address. "
    "Deliver their datagrams there, so that conntrack recognises the replies.",
    "*.reply-link.*.unmark": "Clear the mark, or the tunnel's own packets could be routed back into the tunnel.",
    "*.mss": "Limit the TCP segment size, so that packets fit the tunnel even where ICMP errors are lost.",
    "*.reply-link.*.keep-* *.forward.keep-*": "Keep the client's address. This NAT changes nothing, but it overrides "
    "any MASQUERADE.",
    "*.reply-link.*": "Remember the connections that arrive on an interface of routing.replyInterfaces.",
    "*.forward.hairpin*": "Hairpin NAT: hide the clients that the server would otherwise answer directly.",
    "nat.in.forward.*": "Forward the connection to the rule's address with DNAT, unless another spec rejects it.",
    "*.late.*": "Set the routing mark once more, and keep other programs' rules from overwriting it.",
    # VPNs and Docker
    "*.looped.accept": "Packets between a local client and its proxy cross lo with the server's address. Accept them "
    "before a VPN or Docker drops them as spoofed.",
    "*.looped.hide-* *.looped.restore-*": "Packets between a local client and its proxy cross lo with the server's "
    "address. Show localhost to the rules with which a VPN or Docker would drop them, and then restore the address.",
    "*:proxy-vpn*": "Don't intercept a VPN's own connections. The proxy would send them into that VPN's tunnel.",
    # The kill switch
    "*.seal.escaped*": "Kill switch: drop a packet that is about to leave without its proxy, its rejection or its "
    "permitted interface.",
    "*.seal.untracked*": "Kill switch: drop a selected packet that has no conntrack entry, since it can't be proxied.",
    "*.seal.*redirect*": "Kill switch: send no ICMP redirects, which would lead clients past this host.",
    "*.seal.discovery": "Let IPv6 neighbour discovery pass.",
    "*.seal.*admitted*": "Remember that the destination was the real address of an allowed domain.",
    "*.seal.bind* *.seal.bound* *.seal.to-*": "Keep a connection on the interface that to.interfaces allowed.",
    "*.seal.closed* *.seal.owned": "A closed socket still sends data, but has no owner. Check its packets separately.",
    "*.seal.borrowed *.seal.judge-reply": "If conntrack loses a proxied connection, it may take the client's packets "
    "for replies. Check those too.",
    "*.seal.seen*": "Label the connection as checked. Connections that are older than the rules lack this label.",
    "*.seal.judge-* *.seal.*translated": "Kill switch: check the packets that missed the first check, because they "
    "have no conntrack entry, were not routed yet, or were accepted by another program.",
    "*.seal.judge": "Check the first packet of each connection against the specs, before any NAT.",
    "*.seal.check:* *.seal.own *.seal.broadcast *.seal.on-link": "Kill switch: find out whether the spec proxies or "
    "rejects this packet, which must then not leave directly.",
    "mangle.post.seal.*": "Kill switch: look at each connection that must not leave directly.",
    "*.seal.* *.seal": "Kill switch: label what is proxied or rejected, so that it can't leave directly.",
    # The rules of a Host, and gateways
    "*.mid-stream": "Leave alone the connections that are older than the rules. Intercepting them would break them.",
    "*.capture.names *.capture.senders": "For DNS and synthetic addresses, find out whose proxy serves the client's "
    "names.",
    "*.capture.listener*": "Choose the port of meshnet's proxy that tells it which rules this client has.",
    "*.capture.enter *.capture.routed *.capture.rules": "Go through the spec's rules in their order.",
    "*.capture.sealed": "Skip the exemptions for a connection that the mangle table has selected for the proxy.",
    "*.capture.judged": "Skip the connections that the mangle table has already let pass.",
    "*.capture.own *.capture.broadcast *.capture.on-link": "A rule for any address leaves out this host, broadcasts, "
    "multicast and link-local addresses.",
    "raw.*.capture.zone.* raw.out.udp.answer raw.out.udp.[ug]id-* raw.out.udp.mark*": "Track the UDP that the proxy "
    "sends on in its own conntrack zone. It could otherwise join a redirected flow, and loop.",
    "*.select.*": "Record in the conntrack entry which proxy gets the connection, for its later packets.",
    "*.reject.log.*": "Report the refusal to the process that prints and logs events.",
    "*.reject.* *.otherwise.*": "Reject the connection. An earlier table selects it, and the filter table refuses it.",
    "*.gateway.deliver-* *.gateway.same-port": "TPROXY: hand the packet to the proxy's socket, without changing its "
    "addresses. The mark makes the kernel deliver it locally.",
    "*.gateway.reroute *.gateway.done": "TPROXY works only on arriving packets. Mark local ones, so that they are "
    "routed to lo and arrive again.",
    "*.gateway.forgotten-*": "If conntrack has lost a connection, let the client speak first. Its packets would "
    "otherwise count as replies, and leave directly.",
    "*.gateway.errors": "Deliver ICMP errors to the proxy, so that it learns the path MTU.",
    "*.gateway.answer *.gateway.translated *.gateway.rejected": "Keep the proxy's answers, and connections that NAT "
    "or a rejection has claimed, away from TPROXY.",
    "*.gateway.established *.gateway.picked-up *.gateway.earlier *.gateway.no-port": "Keep an open connection with "
    "its proxy, even if conntrack has lost it or its rule is gone.",
    "*.gateway.*": "Deliver the connections that were selected for TPROXY.",
    "*.rule:*:proxy-* *.sidecar.* *.sidecar-* *.out.dns.[ug]id-* *.out.dns.mark*": "Don't intercept the proxy's own "
    "traffic. It would loop back to the proxy.",
    # A sidecar
    "*.capture-unmarked *.accept-unmarked": "Deliver packets for this pod's addresses to the proxy without a mark. "
    "A sysctl such as src_valid_mark would apply that mark to the route back to the client.",
    "*.vm.client": "Keep a client with the proxy, even if the pod's DNAT gives its packets a VM's address.",
    "*.vm.request": "Clear the proxy's mark, so that the pod's DNAT can route the connection to a VM.",
    "*.vm.reply": "Mark a VM's replies to the proxy, which connected from the client's address, for local delivery.",
    "*.guard.*-localhost": "Drop packets that carry an address of lo over another interface. "
    "A neighbour could otherwise pose as a local client.",
    "*.invalid *.invalid.drop": "Drop packets that conntrack calls invalid. They skip NAT, and would cause a reset.",
    "*.passthrough *.passthrough.*": "Don't intercept the proxy's connections from its passthrough address, such as "
    "127.0.0.6, to the application.",
    "*.validation.*": "Redirect the test connection of Istio's istio-validation container.",
    "*.own-pod.*": "When the proxy connects to its own pod, as for a Service, treat that as an inbound connection.",
    "*.tproxy.loopback *.guard.itself *.itself.* *.loopback *.loopback.direct *.loopback.application": "Traffic "
    "within this namespace goes direct.",
    "*.guard.* *.interface.*": "Let the interfaces of interfaces.exclude bypass the proxy.",
    "*.in.guest.* *.in.network.*": "Traffic from a virtual machine or a nested container is outbound, although it "
    "arrives on an interface.",
    "raw.*.dns.*": "Track the application's DNS queries and the proxy's in separate conntrack zones, because both may "
    "use the same source port.",
    "*.dns.*": "Redirect DNS queries to the proxy.",
    "*.exclude.* *.in.tunnel *.udp.sources *.udp.ports *.group.* *.groups.* *.users.*": "Let the traffic that the "
    "spec excludes bypass the proxy.",
    "raw.*.udp.*": "Track intercepted UDP flows in their own conntrack zone, apart from what the application sends.",
    "*.in.udp.*": "Send inbound UDP to the proxy.",
    "*.tproxy.reply *.tproxy.translated": "Keep replies, and connections that NAT has redirected, away from TPROXY.",
    "*.tproxy.established *.in.established *.tproxy.mark *.tproxy.accept *.divert.*": "Later packets of an "
    "intercepted connection already have a socket. Mark them, so that the kernel delivers them locally.",
    "*.in.enter *.tproxy.enter *.redirect.enter": "Check inbound TCP against the spec.",
    "*.tproxy.capture mangle.in.tproxy mangle.in.capture": "TPROXY: hand the connection to the proxy's inbound "
    "listener, without changing its addresses.",
    "nat.in.redirect nat.in.redirect.* nat.in.capture": "REDIRECT: change the destination to the proxy's inbound "
    "listener. The proxy reads the original one with SO_ORIGINAL_DST.",
    "nat.out.enter": "Check outbound traffic against the spec.",
    "*.out.redirect *.capture.* *.loopback.*": "REDIRECT: change the destination to the proxy's outbound listener. "
    "The proxy reads the original one with SO_ORIGINAL_DST.",
}
NO_LISTENER = "Drop the packet if no proxy listens. In nftables, tproxy would let it pass."
SELECTION = "Select the traffic that the spec names. The first rule that matches decides."


def rule_reason(rule_id: RuleId, spec: AnySpec) -> str:
    """Return a sentence or two that say why a rule of this spec exists."""
    if rule_id.suffix == NO_LISTENER_SUFFIX:
        return NO_LISTENER
    index = rule_id.label.partition("-")[0]
    if rule_id.is_host_rule and index.isdecimal() and isinstance(spec, HostSpec) and rule_id.table != "raw":
        action = spec.rules[int(index)].action
        return f"Match the traffic of rules[{index}] (action: {action}). The first rule that matches decides."
    rows = (*POD_REASONS.items(), *RULE_REASONS.items())
    matches = (
        reason for patterns, reason in rows if any(fnmatchcase(rule_id.base, pattern) for pattern in patterns.split())
    )
    return next(matches, SELECTION)


def routing_reason(entry: PolicyRule | Route | LocalAddress) -> str:
    """Return a sentence or two that say why a policy rule, a route or an address exists."""
    match entry:
        case LocalAddress():
            return "Add the passthrough address to lo, so that the proxy can connect from it."
        case Route(kind="local") if entry.destination.prefix == 0:
            return f"Table {entry.table} delivers every packet to this host, whatever its destination."
        case Route(kind="local"):
            return "Record that meshnet added an address or changed a sysctl, so that it can undo that."
        case Route():
            return f"Table {entry.table} sends replies back through the front proxy or the tunnel."
        case PolicyRule(mark=None):
            return (
                f"Route replies with table {entry.table} by their address or port. "
                "The kernel needs a route for a reply before any rule can mark it."
            )
        case PolicyRule():
            return f"Route the packets that have this mark with table {entry.table}, instead of the usual routes."
