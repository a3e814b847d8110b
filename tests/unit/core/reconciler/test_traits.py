"""A plan says what its rules do to conntrack, and says the same when it is read back from the kernel."""

import pytest

from meshnet.core.compiler.pipeline import compile_specs
from meshnet.core.model.facts import Facts
from meshnet.core.model.plan import Traits
from meshnet.core.model.value import replace
from meshnet.core.reconciler.conntrack.affected import read_traits
from meshnet.core.render.plan import render
from tests.netns.rigging.specs import host
from tests.unit.core.compiler.compiling import program

LAN = "from: {interfaces: [lan0]}"
HOSTS = {
    f"{LAN}, transport: tcp, action: redirect, port: 1": False,
    "from: {interfaces: [udp]}, transport: tcp, action: redirect, port: 1": False,
    f"{LAN}, transport: udp, action: tproxy, port: 1": True,
    f"{LAN}, transport: udp, to: {{ports: [53]}}, action: redirect, port: 1": True,
    f"{LAN}, to: {{ports: [53]}}, action: forward, address: 192.0.2.1": True,
    f"{LAN}, action: reject": True,
}


def traits(compiled, backend):
    plan = render(compiled, backend)
    observed = replace(plan, traits=None)
    assert (observed, hash(observed)) == (plan, hash(plan))
    from_rules = replace(plan.traits, keeps_older=False, keeps_half_closed=False)
    assert read_traits(observed) == from_rules
    return from_rules


@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
class TestTraits:
    @pytest.mark.parametrize("rule", HOSTS)
    def test_of_a_host(self, rule, backend):
        assert traits(compile_specs((host(f"rules: [{{{rule}}}]"),), Facts()), backend).steers_udp == HOSTS[rule]

    def test_of_a_pod(self, backend):
        assert traits(program("inbound: {mode: tproxy}\n"), backend) == Traits()
        assert traits(program("dns: {capture: all}\n"), backend) == Traits(steers_udp=True)

    def test_of_a_seal(self, backend):
        spec = host("rules: [{from: {users: [1000]}, action: reject}]")
        assert traits(compile_specs((spec,), Facts()), backend).has_seal
