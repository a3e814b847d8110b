"""Everything that a release offered is still there. To fix a failure, add an alias; don't change the recording."""

import json
import re
from typing import get_args

import pytest

from meshnet.core.model import hooks, spec
from tests.compat.bench import RELEASES
from tests.compat.surface import OBSERVERS, ROOT_OBSERVERS

# The releases contradict each other here, and the later one wins. meshnet/compat.py lists these.
SUPERSEDED = {"d04878e": ("doctor --rules shadowed.rules", "trace --follow")}
LONG = ("demo", "follow", "lab", "pod_results")


def lost_facts(part, facts):
    observed = set(facts)
    assert observed
    # A key that was null may have any value now.
    observed |= {(subject, re.split("[:=]", fact)[0]) for subject, fact in observed if " | " in subject}
    # An argument may have become optional.
    observed |= {(subject, "requires=1") for subject, fact in observed if fact == "requires=0"}
    return [
        f"{release.name}: {subject}: {fact}"
        for release in RELEASES
        for subject, recorded in json.loads((release / "surface.json").read_text()).get(part, {}).items()
        for fact in recorded.split()
        if (subject, fact) not in observed and subject.partition(" | ")[0] not in SUPERSEDED.get(release.name, ())
    ]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "part",
    [pytest.param(part, marks=[pytest.mark.slow] * (part in ("kubectl_plugin", "compare"))) for part in OBSERVERS],
)
def test_nothing_is_lost(bench, part):
    lost = lost_facts(part, OBSERVERS[part](bench))
    assert not lost, "\n".join(lost)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "part", [pytest.param(part, marks=[pytest.mark.long] * (part in LONG)) for part in ROOT_OBSERVERS]
)
def test_nothing_is_lost_in_a_namespace(root_bench, part):
    lost = lost_facts(part, ROOT_OBSERVERS[part](root_bench))
    assert not lost, "\n".join(lost)


@pytest.mark.parametrize("alias", [spec.Ports, spec.Cidrs, spec.Clients, spec.Groups, spec.Families, hooks.Kind])
def test_type_aliases_work_at_run_time(alias):
    assert get_args(alias)
