"""A pytest plugin for shorter runs. Both of its samples are seeded.

``--for-ci`` is CI's sample of the slow cases. The quick cases count as run, because CI runs all of them.

- Of cases that differ only in a backend, a family or a seed, one runs. The tests of a file take turns with those.
- A law, a regression and a page of the manual lose no other case.
- Any other test runs with each command, mode, profile and proxy, and with at least a quarter of its examples.

``--one-in N`` runs an Nth of each test's cases, whatever they test. It is for the long tests, and for repeating a run.
"""

import math
from collections import Counter, defaultdict
from random import Random

import pytest

from tests.combinations import is_law_or_regression, leave_out, settings, subjects
from tests.seed import SEED

PRODUCTS = ("command", "installer", "kernel", "mode", "profile", "proxy", "sidecar", "verb")
"""These parameters choose what is under test, so none of their values can stand in for another."""
SHARE_OF_EXAMPLES = 0.25
"""With all examples, CI would take several minutes longer."""
IN_FULL = ("tests/netns/guides/", "tests/unit/docs/")
"""Here each case follows another page of the manual, so none can stand in for the others."""


def pytest_addoption(parser):
    parser.addoption("--for-ci", action="store_true", help="run CI's sample of the slow cases")
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="run one in N cases, and at least one per test")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    if config.option.one_in < 1:
        raise pytest.UsageError("--one-in must be at least 1")
    collected = list(items)
    result = yield  # applies ``-m``
    omitted = omitted_cases(items, config.option.one_in)
    if config.option.for_ci:
        omitted |= omitted_in_ci(collected).intersection(items)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
    return result


def omitted_in_ci(items):
    """Return the slow cases that CI leaves out."""
    omitted = set()
    for cases, turns in _cases_of_each_test(item for item in items if not item.get_closest_marker("long")):
        slow = [case for case in cases if _is_slow(case)]
        quick = [case for case in cases if not _is_slow(case)]
        chosen = _covering_cases(subjects, slow, quick, turns)
        if not is_law_or_regression(cases[0]) and not cases[0].nodeid.startswith(IN_FULL):
            chosen = _fewer_examples(chosen, quick, turns)
        turns.update(setting for case in chosen for setting in settings(case))
        omitted.update(set(slow).difference(chosen))
    return omitted


def _fewer_examples(cases, quick, turns):
    required = _covering_cases(_products, cases, quick, turns)
    others = [case for case in cases if case not in required]
    missing_count = max(0, math.ceil(len(cases) * SHARE_OF_EXAMPLES) - len(required))
    return required + others[:missing_count]


def _covering_cases(values_of, slow, quick, turns):
    """Return enough slow cases to have every value that the quick cases lack."""
    values = {case: values_of(case) for case in slow}
    missing = set().union(*values.values()).difference(*map(values_of, quick))
    turns = turns.copy()
    chosen = []
    while missing:
        best = max(slow, key=lambda case: (len(values[case] & missing), -_turns_taken(case, turns)))
        chosen.append(best)
        turns.update(settings(best))
        missing -= values[best]
    return chosen


def _products(case):
    return {(name, str(value)) for name, value in case.callspec.params.items() if name in PRODUCTS}


def omitted_cases(items, one_in):
    """Return all but an Nth of each test's cases."""
    sampled = (item for item in items if item.get_closest_marker("long") or not item.nodeid.startswith(IN_FULL))
    omitted = set()
    for cases, turns in _cases_of_each_test(sampled):
        if (count := math.ceil(len(cases) / one_in)) < len(cases):
            omitted.update(leave_out(cases, count, turns))
    return omitted


def _cases_of_each_test(items):
    """Yield each test's shuffled cases, and its file's count of chosen values. No file affects another's sample."""
    by_test = defaultdict(list)
    for item in items:
        if hasattr(item, "callspec"):
            by_test[item.parent.nodeid, item.originalname].append(item)
    turns = defaultdict(Counter)
    for (file, name), cases in by_test.items():
        Random(f"{SEED} {name}").shuffle(cases)
        yield cases, turns[file]


def _is_slow(case):
    return case.get_closest_marker("slow") or case.get_closest_marker("heavy")


def _turns_taken(case, turns):
    return sum(turns[setting] for setting in settings(case))
