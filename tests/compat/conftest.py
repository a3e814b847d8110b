import sys
from pathlib import Path

import pytest

from tests.compat.bench import TOOLS, Bench
from tests.scratch import require, scratch  # noqa: F401


@pytest.fixture
def bench(tmp_path):
    return Bench(Path(sys.executable), tmp_path)


@pytest.fixture
def root_bench(tmp_path, scratch):  # noqa: F811
    require(TOOLS)
    return Bench(Path(sys.executable), tmp_path, lambda: scratch().ref.text)
