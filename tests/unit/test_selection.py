"""CI leaves out cases, but never a whole slow test or a variant of the lab."""

import sys
from collections import Counter
from pathlib import Path

import pytest

from meshnet.lab.loading.catalog import all_scenarios
from tests.e2e.lab_sample import sampled_scenarios
from tests.running import output_of

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
TESTS = """
import pytest
backends = pytest.mark.parametrize("backend", ["a", "b"])
def test_single(): pass
@backends
def test_first(backend): pass
@backends
def test_second(backend): pass
@pytest.mark.parametrize("number", range(9))
def test_many(number): pass
"""


def test_a_sample_has_every_test_and_takes_turns_with_the_values(tmp_path):
    (tmp_path / "test_x.py").write_text(TESTS)
    argv = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "tests.sampling", "--one-in", "4"]
    lines = output_of(argv, cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}).splitlines()
    cases = [line.partition("::test_")[2].rstrip("]").partition("[") for line in lines if "::" in line]
    assert Counter(name for name, _, _ in cases) == {"single": 1, "first": 1, "second": 1, "many": 3}
    assert {"a", "b"} < {value for _, _, value in cases}


def test_the_sample_of_the_lab_has_every_variant_backend_and_family():
    every_run = [run for scenario in all_scenarios() for run in scenario.runs]
    sample = [run for scenario in sampled_scenarios() for run in scenario.runs]
    variants = {(run.scenario.name, run.variant.name) for run in every_run}
    assert sorted((run.scenario.name, run.variant.name) for run in sample) == sorted(variants)
    assert {(run.backend, run.family) for run in sample} == {(run.backend, run.family) for run in every_run}
