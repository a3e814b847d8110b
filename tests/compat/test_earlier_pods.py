"""Pods that 0.2.0 set up lack the rules against the port clash. Repair must leave them alone."""

import pytest

import meshnet
from meshnet.cni.plugin.traffic import treats_traffic_differently
from meshnet.kernel.netns import namespace_ref
from meshnet.model.value import replace
from meshnet.reconciler.apply import pending_changes
from meshnet.reconciler.session import Session
from tests.compat.stored import restore
from tests.compat.test_stored import STORED

RULES = STORED["0.2.0"]["rules"]


@pytest.mark.parametrize(("backend", "name"), [key.split() for key in RULES])
def test_rules_of_0_2_0_still_count_as_the_spec(root_bench, backend, name):
    netns = root_bench.new_namespace()
    restore(root_bench, netns, RULES[f"{backend} {name}"])
    spec = meshnet.load(root_bench.folder / f"{name}.yaml")
    with Session(namespace_ref(netns), backend) as session:
        assert not treats_traffic_differently(session, spec)
        session.facts = replace(session.facts, has_clash_modules=False)
        differences = pending_changes(session.kernel, session.compile(spec)).differences
        assert not differences, "a kernel without the modules gets exactly the earlier rules"
