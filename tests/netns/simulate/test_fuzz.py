"""The simulator agrees with the kernel on 2,000 random packets and rules. ``make fuzz`` sends more."""

from __future__ import annotations

import pytest

from meshnet.core.model.observed.network import Listener
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.simulate.walk import SimulatedNamespace
from tests.netns.simulate import fuzz, randomrules
from tests.seed import SEED

FLOW_COUNT = 340


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("backend", ["nft", "legacy", "nftables"])
def test_simulator_and_kernel_agree(backend: str, family: int) -> None:
    mismatches = [
        f"{rules}\n{flow!r}\n{description}"
        for rules, flow, description in fuzz.find_disagreements(SEED, family, backend, FLOW_COUNT)
    ]
    assert not mismatches, "\n\n".join(mismatches[:3])


def test_a_wrong_prediction_would_be_noticed() -> None:
    """The fuzzer reports a disagreement if the simulator and the kernel have different rules."""
    world = fuzz.FuzzNetwork(4, "legacy")
    settings = fuzz.Settings(route_localnet=False, src_valid_mark=False, rp_filter=0, forwards=False, policy=True)
    try:
        world.setup(settings, "*nat\n-A PREROUTING -p tcp -j REDIRECT --to-ports 15006\nCOMMIT\n")
        pod = SimulatedNamespace(
            [parse_iptables("*nat\n-A PREROUTING -p tcp -j REDIRECT --to-ports 15001\nCOMMIT\n", 4)],
            world.host(settings),
        )
        flow = fuzz.Flow(
            "in", 4, "tcp", _parse_ip(randomrules.CLIENT[4][0]), _parse_ip(randomrules.POD[4][0]), 80, "eth0"
        )
        description = fuzz.disagreement(world, pod, flow)
        assert "tcp 15001 *" in description and "tcp 15006" in description
        assert isinstance(world.host(settings).listeners[0], Listener)
    finally:
        world.close()


def _parse_ip(text: str) -> int:
    return fuzz.parse_address(text)[1]
