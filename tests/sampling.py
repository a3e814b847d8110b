"""A pytest plugin for shorter runs: ``--one-in N`` runs every test, but only an Nth of its cases."""

import math
from collections import Counter, defaultdict
from random import Random

import pytest

from tests.combinations import leave_out
from tests.seed import SEED

IN_FULL = ("tests/netns/guides/", "tests/unit/docs/")
"""Here each case follows another page of the manual, so none can stand in for the others."""


def pytest_addoption(parser):
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="run one in N cases, and at least one per test")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    if config.option.one_in < 1:
        raise pytest.UsageError("--one-in must be at least 1")
    result = yield  # applies ``-m``
    omitted = omitted_cases(items, config.option.one_in)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
    return result


def omitted_cases(items, one_in):
    """Return the cases that the sample leaves out. A change to one file doesn't affect the choice in another."""
    by_test = defaultdict(list)
    for item in items:
        is_exempt = item.nodeid.startswith(IN_FULL) and not item.get_closest_marker("long")
        if hasattr(item, "callspec") and not is_exempt:
            by_test[item.parent.nodeid, item.originalname].append(item)
    turns = defaultdict(Counter)
    omitted = set()
    for (file, name), cases in by_test.items():
        Random(f"{SEED} {name}").shuffle(cases)
        omitted.update(leave_out(cases, math.ceil(len(cases) / one_in), turns[file]))
    return omitted
