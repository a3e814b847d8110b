"""Random flags for `meshnet run`, and what the guide says that they do to an attempt."""

from typing import NamedTuple

from tests.leaks.law.far_end import DIRECT
from tests.leaks.law.world import (
    DNS_PORT,
    FAMILIES,
    HOST_RESOLVER,
    LOCAL,
    PORTS,
    SITES,
    UPSTREAMS,
    ZONES,
    Attempt,
    Flow,
    Sender,
    family_of,
    is_in,
    random_attempt,
)

SANDBOX_ATTEMPTS = 40


class Sandbox(NamedTuple):
    """``sender`` starts `run`, without root. ``way`` is "direct" or an upstream."""

    sender: Sender
    allowed: list[str]
    denied: list[str]
    way: str
    has_udp: bool
    attempts: list[Attempt]

    def flags(self):
        flags = [f"--allow={rule}" for rule in self.allowed] + [f"--deny={rule}" for rule in self.denied]
        if self.way != DIRECT:
            flags.append(f"--proxy={UPSTREAMS[self.way].url}")
        return flags + ["--udp"] * self.has_udp

    def allows(self, flow):
        if (flow.transport == "udp" and not self.has_udp) or any(_matches(rule, flow) for rule in self.denied):
            return False
        return not self.allowed or any(_matches(rule, flow) for rule in self.allowed)

    def may_look_up(self, flow):
        """Return whether a resolver may see the name, by the way that the flags ask for."""
        if any(_matches(rule, flow._replace(port=0)) for rule in self.denied if "*" in rule):
            return False
        return not self.allowed or any("/" in rule or _matches(rule.split(":")[0], flow) for rule in self.allowed)


def random_sandbox(random, senders, first_number):
    users = [sender for sender in senders if sender.is_local and not sender.cgroup]
    sender = random.choice(users or LOCAL[:1])
    way = random.choice([DIRECT, DIRECT, random.choice(list(UPSTREAMS))])
    rules = [f"*.{zone}{port}" for zone in ZONES for port in ("", f":{random.choice(PORTS)}")]
    if way == DIRECT:
        rules += [cidr for site in SITES for cidr in site.cidrs]
    allowed = random.sample(rules, random.choice([0, 4, 7]))
    denied = random.sample(rules, random.choice([0, 1, 2]))
    has_udp = way == DIRECT and random.random() < 0.7
    attempts = [random_attempt(random, first_number + offset, [sender]) for offset in range(SANDBOX_ATTEMPTS)]
    return Sandbox(sender, allowed, denied, way, has_udp, attempts)


class SandboxJudge:
    """Like ``Judge``. `run` connects as its user, so it may pass none of the firewall's rules."""

    def __init__(self, sandbox, surroundings, attempt):
        self._sandbox = sandbox
        self._surroundings = surroundings
        self._attempt = attempt

    @property
    def required_way(self):
        attempt = self._attempt
        way = self._sandbox.way
        flows = [attempt.flow(family) for family in (FAMILIES if attempt.name else [attempt.family])]
        if not all(map(self._sandbox.allows, flows)):
            return None
        if way != DIRECT:
            flows = [self._flow_to_upstream()]
        elif attempt.name:
            flows.append(Flow(attempt.sender, HOST_RESOLVER[4], "udp", DNS_PORT))
        return way if all(map(self._surroundings.lets_out, flows)) else None

    def checks(self):
        if self.required_way:
            yield "run: allowed"
        if not self._sandbox.allows(self._attempt.flow()):
            yield "run: refused"

    def passed_blocks(self, _sighting):
        return []

    def leaks(self, sighting):
        if sighting.way != self._sandbox.way:
            yield f"run's flags ask for {self._sandbox.way}"
            return
        flow = self._attempt.flow(family_of(sighting.target))
        is_allowed = self._sandbox.may_look_up(flow) if sighting.lookup else self._sandbox.allows(flow)
        if not is_allowed:
            yield "run's flags refuse it"
        if sighting.way != DIRECT:
            flow = self._flow_to_upstream()
        elif sighting.lookup:
            flow = Flow(flow.sender, sighting.target, sighting.lookup, DNS_PORT)
        if sighting.interface != (usual := self._surroundings.exit_of(flow)):
            yield f"without run, its route is {usual}"
        for block in self._surroundings.blocks(flow):
            yield f"without run, {block.label} stops it"

    def _flow_to_upstream(self):
        upstream = UPSTREAMS[self._sandbox.way]
        return Flow(self._attempt.sender, upstream.address, "tcp", upstream.port)


def _matches(rule, flow):
    if "/" in rule:
        return is_in(flow.address, rule)
    pattern, _, port = rule.partition(":")
    return flow.name.endswith(pattern[1:]) and port in ("", str(flow.port))
