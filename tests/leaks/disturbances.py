"""The disturbances that leave the specs as they are. Each takes the judge and a random generator."""

import time
from functools import partial

from tests.leaks import packets
from tests.leaks.flows import Status
from tests.leaks.packets import ACK, FIN, PSH, RST, SYN
from tests.leaks.programs import ACCEPTS, MARKERS, NATS, NOTRACKS, PROGRAMS, Loaded, working_iptables
from tests.leaks.sites import LONG_TIMEOUT, run

MOST_PROGRAMS = 2
FAR_OUTSIDE_THE_WINDOW = 1 << 30


def pick_flow(judge, random, transports, inbound=False):
    """Return an open flow or a new one. With ``inbound``, it may be a connection from outside."""
    flows = [flow for flow in judge.open_flows if flow.traffic.transport in transports and inbound >= flow.is_inbound]
    if flows and random.random() < 0.6:
        flow = random.choice(flows)
        judge.log(f"  use {flow}")
        return flow
    if inbound and "icmp" not in transports and random.random() < 0.25:
        return judge.open_inbound(random, transports)
    return judge.open(judge.choose_traffic(random, transports))


def forget(judge, flow, method="delete"):
    judge.log(f"  {method} the conntrack entry of {flow}")
    judge.count_arrivals()
    for site in judge.sites:
        getattr(site.conntrack, method)(flow.traffic, flow.near_port)
    judge.note_lost_entries([flow])


def maybe_forget(judge, random, flow):
    if random.random() < 0.6:
        forget(judge, flow, random.choice(["delete", "expire"]))


def flush(judge, random):
    judge.count_arrivals()
    for site in judge.sites:
        site.conntrack.flush()
    judge.note_lost_entries(judge.flows.values())


def lose_entry(method, judge, random):
    flow = pick_flow(judge, random, random.choice([("tcp", "udp"), ("tcp", "udp"), ("icmp",)]), inbound=True)
    forget(judge, flow, method)
    judge.exchange([flow])


def short_timeouts(judge, random):
    """Let entries run out by themselves. Retransmissions fall into this time too."""
    judge.note_lost_entries(judge.flows.values(), is_certain=False)
    flows = [flow for flow in judge.open_flows if flow.is_tcp or not flow.is_inbound]
    for site in judge.sites:
        site.conntrack.set_timeouts(1)
    for flow in flows:
        for twin in flow.twins:
            twin.send(flow.message())
        flow.must_work &= not _has_nat(judge)  # an entry may expire between a packet and its answer, in one twin only
    judge.loop.settle()
    for site in judge.sites:
        site.conntrack.set_timeouts(LONG_TIMEOUT)
    time.sleep(1.1)


def flush_neighbours(judge, random):
    """Neighbour discovery has no owner and no conntrack entry, but every IPv6 connection needs it."""
    for site in judge.sites:
        run(site.host, "ip neighbour flush all")
    judge.exchange(judge.open_flows)


def stray(flags, judge, random, offset=0, is_corrupt=False):
    """Send a segment that its connection's socket didn't send, or one of no connection at all."""
    if random.random() < 0.3:
        flow = judge.register(judge.choose_traffic(random, ("tcp",)))
        judge.log(f"  without a connection: {flow}")
        numbers = [(random.getrandbits(32), random.getrandbits(32))] * 2
    else:
        flow = pick_flow(judge, random, ("tcp",))
        maybe_forget(judge, random, flow)
        numbers = [twin.sequence_numbers() for twin in flow.twins]
    flags = flags or random.choice([ACK, PSH | ACK, FIN | ACK, RST, SYN | ACK])
    payload = flow.message() if flags & PSH else b""
    judge.log(f"  flags {flags:#x}, {len(payload)} bytes")
    for site, (sequence, acknowledged) in zip(judge.sites, numbers, strict=True):
        header = (flow.port, flags, sequence + offset, acknowledged)
        site.inject(flow.traffic, [packets.tcp_segment(flow.traffic, *header, payload, is_corrupt)])
    judge.loop.settle()
    if flow.twins and flags & (PSH | FIN | RST) and not offset and not is_corrupt:
        # The peer has believed it, so the two ends no longer agree, and would exchange ACKs for ever.
        judge.close(flow, reset=True)
    elif flow.twins:
        judge.exchange([flow])


def large_datagram(judge, random):
    flow = pick_flow(judge, random, random.choice([("udp",), ("udp",), ("icmp",)]), inbound=True)
    maybe_forget(judge, random, flow)
    judge.exchange([flow], size=random.choice([2000, 4000]))


def crafted_fragments(judge, random):
    """A client sends a datagram's fragments in any order, and sometimes not all of them."""
    flow = judge.register(judge.choose_traffic(random, ("udp",), lambda traffic: not traffic.sender.is_local))
    fragments = packets.udp_fragments(flow.traffic, flow.port, flow.message(240), flow.port)
    fragments = random.sample(fragments, len(fragments) - random.choice([0, 0, 1]))
    judge.log(f"  {len(fragments)} fragments of {flow}")
    for site in judge.sites:
        site.inject(flow.traffic, fragments)


def peer_speaks_first(judge, random):
    """The proxy or the server sends before the client does, so conntrack takes the client for the one that replies."""
    flow = pick_flow(judge, random, ("tcp", "udp"), inbound=True)
    is_from_server = flow.twins[0].service_port == flow.traffic.port
    if not flow.is_tcp and judge.may_be_captured(flow) and (flow.is_inbound or is_from_server):
        return judge.exchange([flow])  # without an entry, that datagram would rightly start a flow of its own
    maybe_forget(judge, random, flow)
    message = flow.message()
    for twin in flow.twins:
        if twin.peer and (flow.is_tcp or judge.subject.has_proxy):
            twin.peer.send(message)
    judge.loop.settle()
    if flow.is_inbound and not flow.has_entry and judge.may_be_captured(flow):
        # This looks like a stray segment of a confined sender, so it may have to wait for a packet from outside.
        is_waiting = flow.must_work and message not in flow.twins[0].opener.inbox
        judge.tally.count("confined server without an entry waited for its client", is_waiting)
        for twin in flow.twins:
            twin.send(flow.message())
        judge.loop.settle()
    judge.expect(flow, "the peer's message is missing", lambda twin: message in twin.opener.inbox)
    judge.exchange([flow])


def half_close(judge, random):
    """One side closes its direction, and the other goes on sending, like a client that reuses a pooled connection."""
    flow = _answered_connection(judge, random)
    is_client_closing, message = random.random() < 0.5, flow.message()
    judge.log(f"  the {'client' if is_client_closing else 'peer'} closes its direction")

    def closer(twin):
        return twin.opener if is_client_closing else twin.peer

    def sender(twin):
        return twin.peer if is_client_closing else twin.opener

    twins = [twin for twin in flow.twins if twin.peer]
    for twin in twins:
        twin.peer.echoes = False
        closer(twin).shut_down()
    judge.loop.settle()
    maybe_forget(judge, random, flow)
    for twin in twins:
        sender(twin).send(message)
    judge.loop.settle()
    judge.expect(flow, "no data after a half-close", lambda twin: message in closer(twin).inbox)
    judge.close(flow)


def orphan(judge, random):
    """Close a socket that has unsent data. The kernel sends it later, when the socket has no owner any more."""
    flow = _answered_connection(judge, random, inbound=True)
    twins = [twin for twin in flow.twins if twin.peer]
    sizes = {}
    for twin in twins:
        twin.peer.echoes = False
        twin.far.pause()
        twin.far.inbox.clear()
        sizes[twin] = twin.near.send(flow.message(20_000))
    judge.loop.settle()
    for twin in twins:
        twin.near.close()
    maybe_forget(judge, random, flow)
    # Its window probes run on a timer. Behind a NAT, it matters whether one comes before the peer's next packet.
    flow.must_work &= flow.has_entry or not _has_nat(judge)
    flow.must_work &= not (flow.was_untracked and judge.is_ambiguous_without_owner(flow))
    if random.random() < 0.7:
        judge.log("  the other side reads again")
        for twin in twins:
            twin.far.resume()
        judge.loop.settle()
        judge.expect(flow, "a closed socket's data is missing", lambda twin: len(twin.far.inbox) >= sizes[twin])
    judge.retire(flow)


def close(judge, random):
    flow = pick_flow(judge, random, ("tcp",))
    maybe_forget(judge, random, flow)
    judge.close(flow, reset=random.random() < 0.5)


def kill_proxy(judge, random):
    judge.subject.stop_proxy()
    judge.review()
    open_some(judge, random)
    if random.random() < 0.7:
        restart_proxy(judge, random)


def restart_proxy(judge, random):
    judge.log("  the proxy starts again")
    judge.subject.stop_proxy()
    judge.review()
    judge.loop.settle()
    judge.subject.start_proxy()


def load_program(names, judge, random):
    name = random.choice(names)
    for loaded in [loaded for loaded in judge.programs if loaded.name == name]:
        _unload(judge, loaded)
    if len(removable := _removable(judge)) >= MOST_PROGRAMS:
        _unload(judge, removable[0])
    load(judge, random, name)
    judge.exchange(judge.open_flows)
    open_some(judge, random)


def unload_program(judge, random):
    if not _removable(judge):
        load(judge, random, random.choice(list(MARKERS)))
        open_some(judge, random)
    _unload(judge, random.choice(_removable(judge)))
    judge.exchange(judge.open_flows)
    open_some(judge, random)


def load(judge, random, name):
    """Most programs use the same iptables as meshnet does. Some use the other one, or nft."""
    usual = "iptables-nft" if judge.backend == "nftables" else judge.backend
    tool = usual if random.random() < 0.8 else random.choice(working_iptables())
    if PROGRAMS[name].nft and random.random() < 0.5:
        tool = "nft"
    loaded = Loaded(name, tool, name in ACCEPTS or tool == "nft" or random.random() < 0.5)
    judge.log(f"  load {loaded}")
    judge.count_arrivals()
    judge.programs.append(loaded)
    if judge.has_proxy_zone and not loaded.is_first:
        judge.behind_the_zone.append(loaded)
    for site in judge.sites:
        loaded.load(site.host)
    judge.review()
    for flow in judge.open_flows:
        flow.must_work &= flow.status is not Status.PROTECTED or judge.can_capture(flow)


def open_some(judge, random, count=4):
    for _ in range(count):
        judge.open(judge.choose_traffic(random))
    judge.open_inbound(random)


def _answered_connection(judge, random, inbound=False):
    flow = pick_flow(judge, random, ("tcp",), inbound)
    judge.exchange([flow])
    return flow


def _has_nat(judge):
    return any(loaded.name in NATS for loaded in judge.programs)


def _removable(judge):
    """A NAT stays for the whole round, because the control would stop translating when its last NAT rule goes."""
    return [loaded for loaded in judge.programs if loaded.name not in NATS]


def _unload(judge, loaded):
    judge.log(f"  remove {loaded}")
    judge.count_arrivals()
    for site in judge.sites:
        loaded.unload(site.host)
    judge.programs.remove(loaded)


DISTURBANCES = {
    "conntrack flush": (30, flush),
    "deleted entry": (70, partial(lose_entry, "delete")),
    "expired entry": (70, partial(lose_entry, "expire")),
    "short timeouts": (3, short_timeouts),
    "neighbour flush": (10, flush_neighbours),
    "stray ACK": (45, partial(stray, ACK)),
    "stray data": (45, partial(stray, PSH | ACK)),
    "stray FIN": (45, partial(stray, FIN | ACK)),
    "stray RST": (45, partial(stray, RST)),
    "stray SYN-ACK": (45, partial(stray, SYN | ACK)),
    "stray out of window": (45, partial(stray, None, offset=FAR_OUTSIDE_THE_WINDOW)),
    "stray bad checksum": (45, partial(stray, None, is_corrupt=True)),
    "peer speaks first": (70, peer_speaks_first),
    "half-closed socket": (60, half_close),
    "orphaned socket": (60, orphan),
    "close or reset": (40, close),
    "large datagram": (45, large_datagram),
    "crafted fragments": (45, crafted_fragments),
    "proxy killed": (10, kill_proxy),
    "proxy restarted": (20, restart_proxy),
    **{f"load {name}": (6, partial(load_program, [name])) for name in MARKERS},
    "load early ACCEPT": (8, partial(load_program, list(ACCEPTS))),
    "load NOTRACK": (8, partial(load_program, list(NOTRACKS))),
    "remove other rules": (35, unload_program),
}
"""The weight and the function of each kind."""
