"""The doctor on rules in force, and the kernel's word on what it says of rules that nothing reaches."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.model.value import replace
from meshnet.simulate.reach import find_unreachable_rules
from tests.combinations import sample
from tests.netns import fuzz, randomrules
from tests.netns.commands import meshnet
from tests.netns.snapshot import run, snapshot
from tests.saved import format_rule_set
from tests.unit.simulate.mutations import goldens, without

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from meshnet.rules.ruleset import RuleSet
    from tests.netns.fuzz import World
    from tests.netns.pods import Pod

SETTINGS = fuzz.Settings(False, False, 0, True, True)
SPEC = "apiVersion: meshnet/v1\nkind: Interception\nname: web\nfamilies: [ipv4, ipv6]\ninbound: {mode: tproxy}\n"
FLOWS = 40
NAMES = ("basic-exclude-nic.golden", "tproxy.golden", "ipnets.golden", "inbound-ports-tproxy.golden")


@pytest.fixture
def spec_file(tmp_path: Path) -> str:
    path = tmp_path / "pod.yaml"
    path.write_text(SPEC)
    return str(path)


def held_rules(pod: Pod) -> dict[str, str]:
    """All rules and tables of the pod; routing isn't asked, where IPv6 settles by itself meanwhile."""
    return {key: text for key, text in snapshot(pod.pod).items() if "nft" in key or "legacy" in key}


def test_an_empty_namespace_is_healthy_and_stays_empty(pod: Pod) -> None:
    before = held_rules(pod)
    assert meshnet("doctor", "--netns", pod.name).code == 0
    assert held_rules(pod) == before


def test_our_table_with_a_rule_out_of_reach(pod: Pod, spec_file: str) -> None:
    """What stands behind a verdict for everybody is found, and what only is there for a sidecar that is away isn't."""
    here = ("--netns", pod.name)

    def unreachable() -> list[dict[str, Any]]:
        findings = meshnet("doctor", *here, "--thorough", "-o", "json").data["findings"]
        return [one for one in findings if one["severity"] == "note"]

    meshnet("apply", spec_file, *here, "--backend", "nftables")
    run(pod.pod, "nft", "add rule inet meshnet nat_out ip daddr 10.9.9.9 return")
    found = unreachable()
    assert found == [], "UDP goes on behind the capture of TCP"
    run(pod.pod, "nft", "add rule inet meshnet nat_out meta l4proto tcp ip daddr 10.9.9.9 return")
    found = unreachable()
    (finding,) = found
    assert (finding["kind"], finding["family"]) == ("shadowed", 4)
    assert finding["where"]["rule"] == "meta l4proto tcp ip daddr 10.9.9.9 return"
    assert finding["where"]["table"] == "inet meshnet"
    assert finding["taken_by"][-1]["rule"] == "meta l4proto tcp redirect to :15001"


@pytest.mark.parametrize("words", [("--netns", "no-such-namespace"), ("--pid", "4194304")])
def test_no_such_namespace(words: tuple[str, ...]) -> None:
    told = meshnet("doctor", *words)
    assert told.code == 3 and "Traceback" not in told.err


@pytest.fixture(scope="module", params=["nft", "legacy"])
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    made = fuzz.World(4, request.param)
    yield made
    made.close()


def load(world: World, held: RuleSet) -> None:
    here = {table.name for table in held.tables}
    emptied = "".join(f"*{table}\nCOMMIT\n" for table in randomrules.TABLES if table not in here)
    world.setup(SETTINGS, emptied + format_rule_set(held))


@pytest.mark.conformance
@pytest.mark.parametrize("name", sample(NAMES, every=2))
def test_the_kernel_meets_no_such_rule_and_doesn_t_miss_it(world: World, name: str) -> None:
    """Random packets: the counters of these rules stay where they are, and with all of them deleted every packet ends
    where it ended before."""
    held = dict(goldens())[name]
    told = [item for item in find_unreachable_rules(held, [world.host(SETTINGS)]) if not item.undecided_reason]
    assert any(item.shadowed_by for item in told)
    places = {(item.position.table, item.position.chain, item.position.number) for item in told}
    seed = random.Random(name)
    flows = [fuzz.random_flow(seed, 4, 0) for _ in range(FLOWS)]
    ends = []
    load(world, held)
    for flow in flows:
        world.port += 1
        landed = world.send(replace(flow, source_port=world.port))
        assert not places & {hit[:3] for hit in landed.hits}
        ends.append(end_of(landed))
    shorter = held
    for table, chain, number in sorted(places, reverse=True):
        tables = [one.name for one in shorter.tables]
        chains = [one.name for one in shorter.tables[tables.index(table)].chains]
        shorter = without(shorter, tables.index(table), chains.index(chain), number - 1)
    load(world, shorter)
    for flow, end in zip(flows, ends, strict=True):
        world.port += 1
        assert end_of(world.send(replace(flow, source_port=world.port))) == end, str(flow)


def end_of(landed: fuzz.Landed) -> tuple[object, ...]:
    """Without source ports, which are each packet's own."""
    where = landed.where
    return landed.end, *(where if landed.end != "left" else (where[0], where[1], where[3], where[4]))
