"""Nested clients, such as a LAN, a subnet in it and a device in that, need one group each."""

from random import Random

import pytest

from meshnet.core.compiler.pipeline import compile_policy
from meshnet.core.model.facts import Facts
from meshnet.host.user_files import parse_spec
from tests.seed import SEED

FIRST_UID = 1000


def spec_for(name, action, user_ranges):
    lines = ["apiVersion: meshnet/v1", "kind: Host", f"name: {name}", "rules:"]
    for port, (first, last) in enumerate(user_ranges, 1):
        lines.append(f"- {{from: {{users: [{first}-{last}]}}, to: {{ports: [{port}]}}, action: {action}}}")
    return parse_spec("\n".join(lines), name)


def regions_of(*specs):
    return list(compile_policy(specs, Facts()).proxies["own"].regions())


def origins_for(uid, user_ranges):
    return [f"rules[{index}]" for index, (first, last) in enumerate(user_ranges) if first <= uid <= last]


@pytest.mark.parametrize("step", [1, -1])
def test_nested_clients_get_one_region_each(step):
    nested = [(FIRST_UID, FIRST_UID + size) for size in range(1, 13)][::step]
    assert len(regions_of(spec_for("own", "proxy", nested))) == len(nested)
    everyone = spec_for("own", "proxy", [max(nested)])
    assert len(regions_of(everyone, spec_for("other", "reject", nested))) == len(nested)


def test_the_first_region_of_a_user_has_exactly_its_rules():
    random = Random(SEED)
    uids = range(FIRST_UID, FIRST_UID + 8)
    for _ in range(15):
        own = [sorted(random.sample(uids, 2)) for _ in range(4)]
        other = [sorted(random.sample(uids, 2)) for _ in range(3)]
        regions = regions_of(spec_for("own", "proxy", own), spec_for("other", "reject", other))
        for uid in uids:
            groups = [group for selector, group in regions if origins_for(uid, selector.users)]
            assert bool(groups) == bool(origins_for(uid, own))
            if groups:
                assert [rule.origin for rule in groups[0].rules] == origins_for(uid, own)
                assert [rule.origin for rules in groups[0].others for rule in rules] == origins_for(uid, other)
