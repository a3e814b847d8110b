"""Why each rule of the default pod exists: the packet that it is for, and what breaks without it."""

from __future__ import annotations

# Patterns of rule ids, separated by spaces: the reason. docs/background/default-rules.md is made from these.
POD_REASONS = {
    "mangle.in.entry": "Send arriving packets through meshnet's mangle rules. Without this jump, none is marked or "
    "handed to a proxy by TPROXY.",
    "mangle.out.entry": "Send local packets through meshnet's mangle rules. Without this jump, none gets the mark "
    "that routes it to a proxy.",
    "nat.in.entry": "Send the first packet of each arriving connection through meshnet's NAT rules. Without this "
    "jump, none is redirected.",
    "nat.out.entry": "Send the first packet of each local connection through meshnet's NAT rules. Without this jump, "
    "outbound traffic bypasses the proxy.",
    "nat.post.entry": "Send the first packet of each leaving connection through meshnet's source NAT rules. Without "
    "this jump, they choose no source port or address.",
    "raw.out.entry": "Show local packets to meshnet before conntrack sees them. Without this jump, none gets its "
    "conntrack zone.",
    "*.in.guard.from-passthrough": "Drop arriving packets that claim to come from the passthrough address. A neighbour "
    "could otherwise pose as the proxy.",
    "*.in.guard.to-passthrough": "Drop arriving packets for the passthrough address. A neighbour could otherwise reach "
    "an address that belongs to lo.",
    "*.out.guard.from-passthrough": "Drop packets that leave the pod from the passthrough address. Any process could "
    "otherwise bind it, and pose as its owner.",
    # A client's connection
    "mangle.in.tproxy.loopback": "Let packets on lo pass, unless the proxy sent them to its own pod. Otherwise the "
    "proxy's connection to the application would come back to the proxy.",
    "mangle.in.early.capture": "Hand the later segments of an intercepted connection to the proxy at once. After a SYN "
    "cookie, the client's ACK has no socket yet, and would otherwise find the application's listener.",
    "mangle.in.tproxy.reply": "Let the replies to the pod's own connections pass. TPROXY would take them for a "
    "client's, and outbound connections would hang.",
    "mangle.in.tproxy.translated": "Let the later segments of a connection pass if NAT has redirected it. TPROXY "
    "runs before NAT, so it would miss their socket, and the connection would be reset.",
    "mangle.in.tproxy.enter": "Check all other arriving TCP against the spec. Without this jump, clients reach the "
    "application directly.",
    "nat.in.redirect.enter": "Check each new inbound TCP connection against the spec. Without this jump, none is "
    "redirected.",
    "*.in.exclude.tunnel": "Let clients reach inbound.tunnelPort directly. The proxy has a listener of its own "
    "there, which intercepted connections would miss.",
    "*.in.exclude.ports": "Let clients reach inbound.excludePorts directly. By default, these are the sidecar's ports "
    "for health checks and metrics, which would otherwise depend on the inbound listener.",
    "mangle.in.tproxy.established": "Find the segments that belong to one of the proxy's open sockets, but lack the "
    "connection mark. Without this rule, a connection accepted under earlier rules would pass for a direct one.",
    "mangle.in.tproxy.mark": "Mark such a segment, so that the policy rule delivers it locally. Otherwise one for "
    "another host's address would be forwarded.",
    "mangle.in.tproxy.accept": "Stop here for such a segment. The next rule would take it for part of an older, "
    "direct connection.",
    "mangle.in.tproxy.mid-stream": "Let the segments of a connection pass if it is older than the rules. TPROXY would "
    "drop them, because their socket is the application's.",
    "mangle.in.tproxy.tag": "Record in conntrack that a new connection is intercepted. Otherwise its later segments "
    "could pass for those of an older, direct connection.",
    "mangle.in.tproxy.capture": "TPROXY: hand a new connection to the proxy's inbound listener, without changing its "
    "addresses. Without this rule, it goes straight to the application.",
    # The proxy's connection to the application
    "raw.out.clash.enter": "Find the packets that the proxy sends from a client's address. Otherwise conntrack could "
    "take them for that client's own connection.",
    "raw.out.clash.zone-tcp": "Track such a TCP connection in a conntrack zone of its own. If it shared the client's "
    "zone and source port, one of the two would hang.",
    "mangle.out.original-source.save": "The proxy marks its connection to the application. Copy that mark to the "
    "conntrack entry, or the replies could not be recognised.",
    "mangle.out.original-source.done": "Stop here for the proxy's marked connection. The next rule would take it for "
    "a call to its own pod, and send it back to the proxy.",
    "nat.out.original-source.done": "Keep the proxy's marked connection from being redirected. It would loop back to "
    "the proxy.",
    "nat.post.clash.ports": "Move the source port of the proxy's connection below the range that clients use. "
    "Otherwise a client could later choose the same port, and its SYN would meet the application's socket.",
    "mangle.out.original-source.restore": "Copy the connection's mark to the application's replies. The policy rule "
    "then delivers them to the proxy, instead of sending them to the client.",
    "mangle.out.early.application": "Let the packets between the proxy and the application skip the rest of the "
    "chain. Otherwise each would pass rules that are only for new connections.",
    "mangle.out.early.leaving": "Let data that leaves the pod skip the rest of the chain, which is for lo and for "
    "resets. This rule only saves time.",
    "mangle.out.passthrough.bypass": "Don't mark the proxy's connections from its passthrough address, such as "
    "127.0.0.6. They would count as calls to its own pod, and loop.",
    "nat.out.passthrough.bypass": "Don't redirect connections from the passthrough address, such as 127.0.0.6. They "
    "lead from the proxy to the application, and would loop.",
    "mangle.out.own-pod.enter": "Look at each TCP request on lo, to find the proxy's calls to its own pod, as for a "
    "Service. Otherwise those would skip the inbound listener.",
    "mangle.self.own-pod.*": "Mark a call from the proxy's user or group to the pod's own address. Only with that "
    "mark does TPROXY take a packet on lo.",
    # An outbound connection
    "nat.out.sidecar.*": "Don't intercept the proxy's own connections. They would loop back to the proxy.",
    "nat.out.loopback.direct": "Let connections within the pod go direct. Otherwise a call to localhost would pass "
    "the outbound proxy.",
    "nat.out.capture.all": "REDIRECT: change the destination of all other TCP to the proxy's outbound listener, which "
    "reads the original one with SO_ORIGINAL_DST. Without this rule, it leaves the pod directly.",
    # A port clash
    "mangle.in.clash.enter": "Look closer at a SYN that matches an existing socket. That may be the application's end "
    "of a connection from the proxy, and TPROXY would then drop the SYN.",
    "mangle.in.clash.forgotten": "Look closer at a segment that matches a socket although conntrack has lost its "
    "connection. If a clash had redirected it, only the same redirect finds the proxy's socket again.",
    "mangle.in.clash.proxy": "There is no clash if the socket is the proxy's own. Without this rule, such a packet "
    "would be redirected instead of reaching that socket.",
    "mangle.in.clash.stale": "Drop a clashing SYN that reuses the conntrack entry of a reset connection. NAT can't "
    "redirect it, so it would be refused. The client repeats the SYN, which passes once the entry or socket is gone.",
    "mangle.in.clash.mark": "Mark a clashing SYN, which comes from the port range that the proxy also uses. The nat "
    "table would otherwise not redirect it.",
    "mangle.in.clash.accept": "Keep that SYN away from TPROXY, which would find the application's socket and drop it.",
    "nat.in.clash.open": "Redirect that SYN to the inbound listener. The new port keeps it apart from the "
    "application's open socket, which would otherwise get it.",
    "nat.in.clash.closed": "Let NAT change the destination port of an intercepted SYN, which it does only if a closed "
    "connection's entry is in the way. Otherwise it would change the source port, and segments could miss the socket.",
    "mangle.in.clash.unanswered": "Let a repeated SYN whose port was changed skip TPROXY. Otherwise it would never "
    "end the TIME-WAIT socket in its way, and the client would hang.",
    "mangle.out.clash.reset": "Look at each reset that the pod sends, to find the one that such a SYN causes. "
    "Otherwise the next rule would never see it.",
    "mangle.out.clash.refusal": "Drop the reset for such a SYN. It comes from the changed port, which is 1 to 4 "
    "because NAT takes the first free one. The client would be refused; now its next SYN starts afresh.",
}
