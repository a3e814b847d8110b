"""The script reader against the real shells, tools and kernel."""

from pathlib import Path

import pytest

from tests.netns.simulate.scripts import MIN_READ_SHARE, compare, judge, read_share
from tests.prerequisites import NETFILTER
from tests.seed import SEED

pytestmark = [pytest.mark.root, pytest.mark.needs(*NETFILTER, "bash", "dash", "unshare")]
SCRIPTS = sorted((Path(__file__).parents[2] / "data/scripts").glob("*.sh"))


@pytest.mark.slow
@pytest.mark.parametrize("count", [50, pytest.param(400, marks=pytest.mark.long)])
def test_generated_scripts_are_read_right_or_refused(count):
    counts, reports = compare(SEED, count)
    assert not reports, "\n".join(reports)
    assert read_share(counts) >= MIN_READ_SHARE


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_ordinary_scripts_are_read_right(path):
    text = path.read_text()
    shell = "dash -e" if text.startswith("#!/bin/sh -e") else "dash" if text.startswith("#!/bin/sh") else "bash"
    assert judge(text, shell) == ("read", "")
