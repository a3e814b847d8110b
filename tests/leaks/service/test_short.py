"""The short form of the service test: a few events for each command."""

from random import Random

import pytest

from tests.leaks.service.commands import COMMANDS
from tests.leaks.service.events import EVENTS, draw
from tests.leaks.service.rounds import Round, play
from tests.seed import SEED

PATIENCE_SECONDS = 60
ROUNDS = {
    "up": ("nftables", "tailscale-nftables", ["overtake-reload", "edit-rule", "block-output", "cut-upstream"]),
    "watch": ("iptables-nft", "docker", ["overtake-reload", "kill-worker", "flush-rules"]),
    "unit": ("nftables", "none", ["overtake-reload", "edit-trust", "cut-resolver"]),
    "unwrap": ("nftables", "wg-quick", ["reload", "stop-worker"]),
    "sidecar": ("nftables", "tailscale", ["kill-worker", "fill-log"]),
    "run": ("nftables", "tailscale", ["edit-policy", "reload-neighbour"]),
}


@pytest.mark.law(4, 5)
@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_an_event_affects_only_its_own_traffic(command):
    backend, neighbour, events = ROUNDS[command]
    result = play(Round(command, backend, SEED, events, PATIENCE_SECONDS, neighbour=neighbour))
    assert not result.findings, result.output
    assert result.events == len(events)


def test_the_long_form_has_every_event():
    assert {name for command in COMMANDS for name in draw(Random(SEED), command, 40)} == set(EVENTS)
