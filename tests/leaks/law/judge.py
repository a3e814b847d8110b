"""Say where one attempt may be seen under a set of specs, and whether it must be answered."""

import itertools
from functools import cached_property

from tests.leaks.law.far_end import DIRECT
from tests.leaks.law.oracle import SenderRules, is_proxy_of
from tests.leaks.law.specs import uses_own_proxy
from tests.leaks.law.world import (
    APP,
    DNS_PORT,
    FAMILIES,
    FORWARD_TARGET,
    HOST_RESOLVER,
    OWN_PROXY,
    TRANSPORTS,
    UPSTREAMS,
    WAN,
    Flow,
    family_of,
)

REJECT = "reject"
SYNTHETIC = {4: "198.19.0.1", 6: "2001:2::1"}


class Judge:
    def __init__(self, specs, surroundings, attempt):
        self._attempt, self._surroundings, self._exit_of = attempt, surroundings, surroundings.exit_of
        self._is_a_proxy = any(is_proxy_of(spec, attempt.sender) for spec in specs)
        self._specs = [SenderRules(spec, attempt.sender, self._is_a_proxy) for spec in specs]
        self._for_own_proxy = [SenderRules(spec, OWN_PROXY, True) for spec in specs if not uses_own_proxy(spec)]
        self._answering = [] if self._is_a_proxy else [spec for spec in self._specs if spec.answers_lookups]
        self._may_be_synthetic = bool(attempt.name and self._answering)
        # The proxy may connect to a name in either family.
        self._flows = [attempt.flow(one) for one in (FAMILIES if self._may_be_synthetic else [attempt.family])]

    def leaks(self, sighting):
        """Yield each reason why the specs or the routes forbid a sighting."""
        if sighting.way == DIRECT and sighting.interface != (usual := self._exit_of(self._flow_of(sighting))):
            yield f"without meshnet, its route is {usual}"
        if sighting.way in UPSTREAMS:
            flow = self._flow_to_upstream(sighting.way)
            yield from (
                f"{one.name} confines the sender"
                for one in self._specs
                if one.confines_helper(flow, sighting.interface, self._attempt)
            )
        yield from self._lookup_leaks(sighting) if sighting.lookup else self._connection_leaks(sighting)

    def passed_blocks(self, sighting):
        """Return the other firewall's rules that would have stopped a sighting. meshnet must name one of them."""
        if sighting.way != DIRECT:
            return []
        flow = self._flow_of(sighting)
        # A spec that repeats the rule ends the warning, and ``leaks`` judges by that spec.
        plain = (spec for spec in self._specs if spec not in self._answering)
        return (
            []
            if any(spec.way(flow, sighting.interface) == REJECT for spec in plain)
            else self._surroundings.blocks(flow)
        )

    @cached_property
    def required_way(self):
        """The way by which the attempt must be answered, or None if it may fail."""
        ways = {way for flow in self._flows for way in self._ways(flow, self._exit_of(flow))}
        if len(ways) > 1 or REJECT in ways or (self._attempt.name and not self._can_look_up()):
            return None
        (way,) = ways
        flows = list(self._flows)
        if any(map(self._is_confined, flows)):
            return None
        if way in UPSTREAMS:
            flows.append(self._flow_to_upstream(way))
            if self._is_helper_confined(flows[-1]):
                return None
        elif way != DIRECT and self._may_be_synthetic:
            return None  # these actions can't take a synthetic address
        elif way != DIRECT and not self._attempt.sender.is_local and REJECT in self._ways(flows[0], "lo"):
            return None  # it no longer leaves by the interface that another spec demands
        elif way == "forward":
            flows.append(flows[0]._replace(address=FORWARD_TARGET[flows[0].family]))
            # The client keeps its address, and Docker drops what other hosts send to a container's address.
            is_guarded = self._attempt.sender == APP and self._surroundings.neighbour.name == "docker"
            if is_guarded or self._surroundings.firewall or self._exit_of(flows[-1]) != WAN:
                return None
        if (self._may_be_synthetic or self._is_relayed) and any(map(self._is_proxy_rejected, flows)):
            return None
        if self._may_be_synthetic and self._attempt.sender.is_local:
            # The firewall judges what the client sends, and a synthetic address takes the default route.
            flow = self._attempt.flow()
            if self._surroundings.blocks(flow._replace(address=SYNTHETIC[flow.family])):
                return None
        return way if all(map(self._surroundings.lets_out, flows)) else None

    def checks(self):
        """Yield what this attempt puts to the test."""
        flow = self._attempt.flow()
        interface = self._exit_of(flow)
        is_relayed = self._is_relayed
        if way := self.required_way:
            yield f"allowed: {'via' if way in UPSTREAMS else 'relayed' if is_relayed else way}"
        if any(spec.first_rule(flow, interface)["action"] == REJECT for spec in self._specs):
            yield "rejected, and proxied by another spec" if is_relayed else "rejected"
        if is_relayed and interface != WAN:
            yield "proxied, with a routing rule"
        if is_relayed and self._surroundings.blocks(flow):
            yield "proxied, against the firewall"
        if self._is_confined(flow):
            yield "outside to.interfaces"
        if any(self._ways_of_name.values()):
            yield "name that no resolver may see"

    def _ways(self, flow, interface, ignored=()):
        """Yield the ways that all specs together may give a flow."""
        choices = [
            spec.ways(flow, interface) if self._may_be_synthetic else {spec.way(flow, interface)}
            for spec in self._specs
            if spec not in ignored
        ]
        for ways in itertools.product(*choices):
            yield from [REJECT] if REJECT in ways else set(ways) - {DIRECT} or [DIRECT]

    def _connection_leaks(self, sighting):
        attempt = self._attempt
        is_by_address = sighting.target in attempt.addresses.values()
        flow = attempt.flow(family_of(sighting.target) if is_by_address else None)
        exits = [self._exit_of(flow)]
        if sighting.way in UPSTREAMS and attempt.name:  # a name has no route of its own, so the default one counts too
            exits.append(self._exit_of(flow._replace(address=HOST_RESOLVER[flow.family])))
        if sighting.way == "forward":  # it is routed by its new address
            exits = [sighting.interface]
        has_local_upstream = sighting.way in UPSTREAMS and UPSTREAMS[sighting.way].is_local
        if sighting.way in UPSTREAMS and not has_local_upstream:  # `to.interfaces` is about where packets leave
            exits.append(sighting.interface)
        lifted = [spec for spec in self._specs if self._has_unconfined_upstream(spec, sighting, flow, exits[0])]
        for spec in self._specs:
            if spec in lifted:
                continue
            if (flow != attempt.flow() or attempt.name) and spec.first_rule(flow, exits[0])["action"] == "proxy":
                continue  # the upstream for this address may lack UDP, but the name or the client's family chooses
            if all(spec.way(flow, interface) == REJECT for interface in exits):
                yield f"{spec.name} rejects it: {spec.first_rule(flow, exits[0])}"
        if sighting.way == DIRECT and self._is_confined(flow) and not self._is_a_proxy:
            yield "a spec confines the sender"
        ways = {way for one in (flow, attempt.flow()) for interface in exits for way in self._ways(one, interface)}
        if lifted:
            confining = [spec for spec in lifted if spec.first_rule(flow, exits[0])["action"] != "proxy"]
            ways.update(self._ways(flow, exits[0], ignored=confining))
        if is_by_address:  # the client's family chooses the upstream, which may get an address of the other one
            ways.update(*(spec.ways(attempt.flow(), self._exit_of(flow)) & set(UPSTREAMS) for spec in self._specs))
        if sighting.way not in ways:
            yield f"the specs ask for {' or '.join(sorted(ways))}"

    def _has_unconfined_upstream(self, spec, sighting, flow, interface):
        """Return whether a spec confines the flow, but not the way to the upstream that has it.

        An upstream on this host has its own user, and an earlier ``direct`` rule exempts a remote one.
        """
        if sighting.way not in UPSTREAMS or not spec.confines(flow, interface):
            return False
        way_there = self._flow_to_upstream(sighting.way)
        return UPSTREAMS[sighting.way].is_local or spec.exempts_upstream(way_there, flow, interface)

    def _lookup_leaks(self, sighting):
        for name, ways in self._ways_of_name.items():
            if ways == {REJECT}:
                yield f"{name} rejects the name"
            elif sighting.way == DIRECT and ways:
                yield f"{name} leaves the name to an upstream"
        if sighting.way != DIRECT:
            return
        flow, query = self._flow_of(sighting), self._attempt.lookup
        # meshnet asks the host's resolver for a sender that may reach none, or no allowlist could work.
        is_stand_in = self._answering and sighting.target == HOST_RESOLVER[4]
        for spec in self._specs:
            if self._is_a_proxy and spec.answers_lookups:
                continue
            is_query_refused = spec not in self._answering and spec.way(query, self._exit_of(query)) == REJECT
            if spec.confines_helper(flow, sighting.interface, self._attempt):
                yield f"{spec.name} confines the sender"
            elif spec.way(flow, sighting.interface) == REJECT and (is_query_refused or not is_stand_in):
                yield f"{spec.name} rejects that resolver: {spec.first_rule(flow, sighting.interface)}"

    @cached_property
    def _ways_of_name(self):
        return {spec.name: spec.ways_of_name(self._attempt) for spec in self._answering if self._attempt.name}

    def _can_look_up(self):
        flows = [self._attempt.lookup]
        if self._answering:
            flows += [flows[0]._replace(address=HOST_RESOLVER[4], transport=one) for one in TRANSPORTS]
            by_udp = flows[0]._replace(transport="udp")  # the proxy prefers that, however the client has asked
            if any(map(self._is_proxy_rejected, (*flows, by_udp))):
                return False
        others = [spec for spec in self._specs if spec not in self._answering]
        is_left_alone = all(spec.way(flow, self._exit_of(flow)) == DIRECT for spec in others for flow in flows)
        return is_left_alone and all(
            self._surroundings.lets_out(flow) and not self._is_helper_confined(flow) for flow in flows
        )

    @cached_property
    def _is_relayed(self):
        flow = self._attempt.flow()
        return any(spec.first_rule(flow, self._exit_of(flow))["action"] == "proxy" for spec in self._specs)

    def _is_proxy_rejected(self, flow):
        """A spec for all users also restricts another spec's proxy."""
        return any(spec.way(flow, self._exit_of(flow)) == REJECT for spec in self._for_own_proxy)

    def _is_confined(self, flow):
        return any(spec.confines(flow, self._exit_of(flow)) for spec in self._specs)

    def _is_helper_confined(self, flow):
        return any(spec.confines_helper(flow, self._exit_of(flow), self._attempt) for spec in self._specs)

    def _flow_of(self, sighting):
        if sighting.lookup:
            return Flow(self._attempt.sender, sighting.target, sighting.lookup, DNS_PORT)
        return self._attempt.flow(family_of(sighting.target))

    def _flow_to_upstream(self, name):
        return Flow(self._attempt.sender, UPSTREAMS[name].address, "tcp", UPSTREAMS[name].port)
