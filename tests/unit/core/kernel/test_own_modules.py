"""A long-running command still imports its own release after an upgrade."""

import shutil
import sys
from pathlib import Path

import pytest

import meshnet
from tests.running import output_of

UPGRADE = """
import pathlib, shutil
from meshnet.core.kernel.process.own_modules import keep_own_modules
keep_own_modules()
shutil.rmtree("meshnet/core/rules")
pathlib.Path("meshnet/core/model/labels.py").write_text("raise ImportError")
from meshnet.core.rules.extensions import connlabel
print(connlabel.LAST_LABEL, pathlib.Path(connlabel.__file__).exists())
"""


@pytest.mark.slow
@pytest.mark.parametrize("left_out", [(), ("__pycache__",)], ids=["bytecode", "source"])
def test_replaced_and_deleted_modules_are_still_imported(tmp_path, left_out):
    shutil.copytree(Path(meshnet.__file__).parent, tmp_path / "meshnet", ignore=shutil.ignore_patterns(*left_out))
    assert output_of([sys.executable, "-c", UPGRADE], cwd=tmp_path).split() == ["127", "False"]
