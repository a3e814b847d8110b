"""The short form of the test of the first law, and proof that it notices leaks and losses."""

import pytest

from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.law.rounds import draw, play
from tests.leaks.law.site import PolicySite, additions_of
from tests.leaks.law.specs import ADDITIONS, HEADER
from tests.leaks.law.surroundings import Surroundings
from tests.leaks.report import LEAK, LOSS
from tests.netns.rigging.sites import BACKENDS
from tests.seed import SEED

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.needs("cgroup v2", "cgroups in nftables (Linux 5.13)")]

PATIENCE_SECONDS = 30


@pytest.mark.parametrize(("backend", "number"), [*((backend, 0) for backend in BACKENDS), ("nftables", 1)])
def test_a_restriction_opens_nothing(backend, number):
    round_ = draw(SEED, backend, number)
    result = play(round_, PATIENCE_SECONDS)
    assert not result.findings, f"{round_}\n{result.output}"
    assert result.checks["attempts"] == len(round_.all_attempts)


@pytest.mark.long
@pytest.mark.parametrize(
    "drawn",
    [
        pytest.param((1002, "iptables-nft", 3), id="a cgroup rule that nft lists without its path"),
        pytest.param((1005, "iptables-legacy", 3), id="a VPN for one family, and a resolver outside it"),
        pytest.param((1105, "nftables", 3), id="a route that exempts the address of a name"),
        pytest.param((1132, "libiptc", 1), id="a rejection and a drop in chains of equal priority"),
        pytest.param((1134, "libiptc", 1), id="a client's last resolver is closed to the proxy"),
        pytest.param((1108, "nftables", 0), id="a name that is rejected on port 53, after a rule for a VPN"),
        pytest.param((1402, "nftables", 4), id="a connection to a resolver that is older than the VPN"),
        pytest.param((1412, "iptables-nft", 2), id="a passed rule behind Tailscale's rule against spoofing"),
        pytest.param((1412, "libiptc", 4), id="a name that is rejected outside a VPN"),
        pytest.param((1446, "iptables-legacy", 2), id="a name with a direct port, and an upstream outside the VPN"),
        pytest.param((1447, "iptables-legacy", 1), id="a name with only UDP, for an upstream without UDP"),
        pytest.param((1455, "iptables-legacy", 3), id="a rejected real address, and another spec's upstream"),
        pytest.param((1526, "nftables", 0), id="a confined family, and an upstream in the exempt one"),
    ],
)
def test_rare_combinations(drawn):
    assert not play(draw(*drawn), PATIENCE_SECONDS).findings


def test_the_long_form_leaves_out_no_field():
    assert additions_of(THIS_CHECKOUT) == tuple(ADDITIONS)


def test_other_rules_than_the_specs_cause_leaks_and_losses(monkeypatch):
    def rejecting(port):
        senders = [{"users": ["*"]}, {"cidrs": ["any"]}]
        return {
            **HEADER,
            "name": "s",
            "rules": [{"from": one, "to": {"ports": [port]}, "action": "reject"} for one in senders],
        }

    write = PolicySite.write
    monkeypatch.setattr(PolicySite, "write", lambda site, _: write(site, rejecting(7000)))
    round_ = draw(1, "nftables", 0)._replace(specs=[rejecting(443)], surroundings=Surroundings(), applied="before")
    findings = play(round_, PATIENCE_SECONDS).findings
    assert {(verdict, "/443" in text) for verdict, text in findings} == {(LEAK, True), (LOSS, False)}
