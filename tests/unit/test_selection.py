"""CI leaves out cases, but never a law, a regression, a whole slow test or a variant of the lab."""

import re
import shlex
import sys
from collections import Counter
from itertools import product
from pathlib import Path

import pytest

from meshnet.lab.loading.catalog import all_scenarios
from tests.e2e.lab_sample import sampled_scenarios
from tests.leaks.law.stored import REGRESSIONS
from tests.leaks.service.commands import COMMANDS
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


SLOW_TESTS = """
import pytest
pytestmark = pytest.mark.parametrize("backend", ["a", "b"])
modes = pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.slow
def test_backends(backend): pass
@pytest.mark.quick_cases(1)
def test_quick(backend): pass
@pytest.mark.slow
@modes
def test_modes(backend, mode): pass
@pytest.mark.slow
@pytest.mark.parametrize("example", range(12))
def test_examples(backend, example): pass
@pytest.mark.slow
@pytest.mark.law(1)
@modes
@pytest.mark.parametrize("example", range(3))
def test_law(backend, mode, example): pass
"""
CI = (ROOT / ".ci/run").read_text()
LINKED_TEST = re.compile(r"\[`(test_\w+)`\]\((tests/[^)]+)\)")
MODES = ("tproxy-", "redirect-")
REQUIRED = {
    "leaks/law/test_short.py::test_a_restriction_opens_nothing": [("up", "run")],
    "leaks/law/test_short.py::test_rare_combinations": [[path.stem for path in REGRESSIONS.glob("*.yaml")]],
    "leaks/service/test_short.py::test_an_event_affects_only_its_own_traffic": [COMMANDS],
    "netns/init/test_switching_profiles.py::test_no_request_gets_worse": [("TPROXY", "REDIRECT")],
    "netns/pods/test_habits.py::test_habits": [(*MODES, "with-source"), ("embedded", "envoy")],
    "netns/probe/test_running_pods.py::test_verify_agrees_with_real_requests": [MODES, ("apply", "init", "cni")],
    "netns/proxy/test_streams.py::test_sidecar_matches_a_direct_connection": [MODES],
}
"""For each combination of these words, CI runs a case whose id has them."""


def cases_in_ci(*arguments):
    (options,) = re.findall(r"'SLOW=(.*)'", CI)
    argv = [sys.executable, "-m", "pytest", "--collect-only", "-m", "not long", *shlex.split(options), *arguments]
    return [line for line in output_of(argv, cwd=ROOT).splitlines() if "::" in line]


def test_only_a_law_keeps_every_combination_of_modes_and_examples(tmp_path):
    (tmp_path / "test_x.py").write_text(SLOW_TESTS)
    cases = cases_in_ci("-c", "pyproject.toml", "-p", "tests.conftest", "--rootdir", tmp_path, tmp_path)
    counts = Counter(re.search(r"::test_(\w+)", case)[1] for case in cases)
    assert counts == {"backends": 1, "quick": 1, "modes": 2, "examples": 3, "law": 6}


def marked_tests():
    """Yield each law's and regression's test, with the numbers of its laws."""
    pattern = re.compile(r"^@pytest\.mark\.(?:law\((.*?)\)|regression)$.*?^def (\w+)", re.MULTILINE | re.DOTALL)
    for path in set(ROOT.glob("tests/**/test_*.py")) - {Path(__file__)}:
        text = path.read_text()
        marked = pattern.findall(text)
        if whole_file := re.search(r"(?m)^pytestmark = .*pytest\.mark\.law\((.*?)\)", text):
            marked += [(whole_file[1], name) for name in re.findall(r"(?m)^def (test_\w+)", text)]
        for numbers, name in marked:
            yield f"{path.relative_to(ROOT)}::{name}", re.findall(r"\d+", numbers)


def test_the_table_of_laws_names_their_tests():
    rows = re.findall(r"(?m)^\| (\d+) \|(.*)", (ROOT / "docs/development/architecture.md").read_text())
    listed = {(number, path) for number, row in rows for path in re.findall(r"`(tests/\S+)`", row)}
    assert listed == {(number, test.partition("::")[0]) for test, numbers in marked_tests() for number in numbers}
    assert {number for number, _ in listed} == set("123456789")


def test_ci_runs_the_laws_the_regressions_and_what_the_security_page_cites():
    cited = {f"{path}::{name}" for name, path in LINKED_TEST.findall((ROOT / "SECURITY.md").read_text())}
    run_by_name = set(re.findall(r"'(tests/\S+::\w+)", CI))
    assert run_by_name == {test for test in cited if "/check_" in test}
    tests = (cited - run_by_name) | dict(marked_tests()).keys()
    cases = [case.partition("[") for case in cases_in_ci(*sorted({test.partition("::")[0] for test in tests}))]
    assert tests <= {test for test, _, _ in cases}
    for name, choices in REQUIRED.items():
        ids = [case_id for test, _, case_id in cases if test == f"tests/{name}"]
        for words in product(*choices):
            assert any(all(word in case_id for word in words) for case_id in ids), (name, words)


def test_the_sample_of_the_lab_has_every_variant_backend_and_family():
    every_run = [run for scenario in all_scenarios() for run in scenario.runs]
    sample = [run for scenario in sampled_scenarios() for run in scenario.runs]
    variants = {(run.scenario.name, run.variant.name) for run in every_run}
    assert sorted((run.scenario.name, run.variant.name) for run in sample) == sorted(variants)
    assert {(run.backend, run.family) for run in sample} == {(run.backend, run.family) for run in every_run}
