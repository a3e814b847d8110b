"""``decide``, the oracle, the kernel and the manual all agree with tests/policy_table.yaml."""

import asyncio
import contextlib
import json

import pytest

from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.compiler.pipeline import compile_policy, translate
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.confinement import confinement
from meshnet.core.model.decision import Verdict, decide
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.name_policy import Address
from meshnet.host.user_files import parse_spec
from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.law.clients import ANSWERED, make_attempts
from tests.leaks.law.far_end import DIRECT, FarEnd, Sighting
from tests.leaks.law.judge import Judge
from tests.leaks.law.rounds import TEST_PORTS
from tests.leaks.law.site import PolicySite
from tests.leaks.law.specs import with_crowd
from tests.leaks.law.table import REJECTED, cases, manual_table
from tests.leaks.law.world import UPSTREAMS
from tests.netns.rigging.sites import BACKENDS

PATIENCE_SECONDS = 30
CASES = {case.title: case for case in cases()}
(DEVICES,) = (title for title in CASES if title.startswith("Devices"))


def first_packet(attempt, way_out):
    sender = attempt.sender
    family, server = parse_address(attempt.flow().address)
    if sender.is_local:
        return Flow("out", family, attempt.transport, 1, server, attempt.port, way_out, uid=sender.uid, gid=sender.gid)
    _, client = parse_address(sender.addresses[family])
    traffic = family, attempt.transport, client, server, attempt.port
    return Flow("in", *traffic, sender.interface, forwarded=True, mac=sender.mac, exit=way_out)


def decided(specs, attempt, way_out):
    """Return the verdict of ``decide``, in the proxy's steps, or that of the captures for a client without a proxy."""
    flow = first_packet(attempt, way_out)
    groups = filter(None, (proxy.group_of(flow) for proxy in compile_policy(specs, Facts()).proxies.values()))
    group = max(groups, key=lambda group: group.uses_names, default=None)
    if group is None:
        return predict_intent(translate(specs, Facts()), flow).disposition
    name = attempt.name or None
    address = Address(flow.family, flow.destination)
    service = flow.port, flow.transport, flow.family
    decision = decide(group, name, None if name else address, *service)
    if decision.verdict is Verdict.LOOK_UP or (decision.verdict is Verdict.RELAY and not decision.via):
        decision = decide(group, name, address, *service)
    if decision.verdict is Verdict.REJECT:
        return REJECTED
    via = decision.via.partition(" ")[0]
    onward = address, flow.transport, flow.port
    if upstream := UPSTREAMS.get(via):
        if (upstream.scheme, flow.transport) == ("http", "udp"):
            return REJECTED
        onward = Address(*parse_address(upstream.address)), "tcp", upstream.port
    confined = confinement(group, name, is_indirect=bool(via), confining=decision.confining)
    limits = confined.limits(*onward) if confined else []
    may_leave = all(any(way_out in rule.interfaces for rule in rules) for rules in limits)
    return (via or DIRECT) if may_leave else REJECTED


@pytest.mark.parametrize("title", CASES)
def test_decide(title):
    case = CASES[title]
    specs = [parse_spec(json.dumps(spec), "spec") for spec in case.specs]
    for attempt, verdict in case.verdicts.items():
        assert decided(specs, attempt, case.surroundings.exit_of(attempt.flow())) == verdict, str(attempt)


@pytest.mark.parametrize("title", CASES)
def test_the_oracle(title):
    """It may leave a choice, as it can't know whether a client has a real address. It must not demand another way."""
    case = CASES[title]
    for attempt, verdict in case.verdicts.items():
        judge = Judge(case.specs, case.surroundings, attempt)
        flow = attempt.flow()
        seen = Sighting(way=DIRECT, target=flow.address, interface=case.surroundings.exit_of(flow), lookup="")
        permitted = {way for way in (DIRECT, *UPSTREAMS) if not any(judge.leaks(seen._replace(way=way)))}
        if verdict == REJECTED:
            is_lookup_refused = attempt.name and any(judge.leaks(seen._replace(target=attempt.resolver, lookup="udp")))
            assert judge.required_way is None, str(attempt)
            assert not permitted or is_lookup_refused, str(attempt)
        else:
            assert verdict in permitted, str(attempt)
            assert judge.required_way in (verdict, None), str(attempt)


async def observe(site, case, backend):
    """Return the verdict of each attempt, by what its client and the far end have seen."""
    attempts = list(case.verdicts)
    awaited = [attempt for attempt in attempts if case.verdicts[attempt] != REJECTED]
    with contextlib.ExitStack() as stack:
        far_end = FarEnd(stack, site, attempts)
        await far_end.start()
        site.configure(case.surroundings.commands())
        await site.meshnet("up", *map(site.write, case.specs), "--workers=1", "--backend", backend)
        endings = await make_attempts(site, far_end, attempts, awaited, TEST_PORTS, PATIENCE_SECONDS)
        sightings = far_end.sightings()
    assert [attempt for attempt in attempts if endings[attempt] == ANSWERED] == awaited, endings
    ways = {attempt: {seen.way for seen in sightings[attempt] if not seen.lookup} for attempt in attempts}
    return {attempt: " and ".join(ways[attempt]) or REJECTED for attempt in attempts}


def on_the_wire(case, backend):
    with contextlib.ExitStack() as stack:
        return asyncio.run(observe(PolicySite(stack, THIS_CHECKOUT), case, backend))


@pytest.mark.root
@pytest.mark.long
@pytest.mark.needs("cgroup v2")
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("title", CASES)
def test_the_kernel(title, backend):
    assert on_the_wire(CASES[title], backend) == CASES[title].verdicts


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.needs("cgroup v2")
@pytest.mark.parametrize("backend", BACKENDS)
def test_the_kernel_with_so_many_devices_that_they_share_ports(backend):
    case = CASES[DEVICES]
    crowded = with_crowd(case.specs[0], 0)
    assert compile_policy([parse_spec(json.dumps(crowded), "spec")], Facts()).proxies["s0"].listeners.shared
    assert on_the_wire(case._replace(specs=[crowded]), backend) == case.verdicts


def test_the_manual_shows_the_main_cases():
    page = (THIS_CHECKOUT / "docs/reference/relay.md").read_text()
    assert manual_table() in page, "paste the output of python -m tests.leaks.law.table"
