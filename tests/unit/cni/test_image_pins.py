"""The image's Python packages are pinned, and the pins satisfy pyproject.toml."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

CHECKOUT = Path(__file__).resolve().parents[3]
PROJECT = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
REQUIREMENTS = {
    "image-build-requirements.txt": PROJECT["build-system"]["requires"],
    "image-requirements.txt": PROJECT["project"]["dependencies"],
    "image-probe-requirements.txt": PROJECT["project"]["optional-dependencies"]["probe"],
}


@pytest.mark.parametrize("file", REQUIREMENTS)
def test_the_pins_satisfy_the_project(file):
    lines = (CHECKOUT / "scripts/pack" / file).read_text().splitlines()
    versions = dict(line.split("==") for line in lines if not line.startswith("#"))
    for requirement in map(Requirement, REQUIREMENTS[file]):
        assert versions[requirement.name] in requirement.specifier


def test_the_image_installs_nothing_else():
    commands = re.findall(r"bin/pip [^&]*?\binstall ([^&]*)", (CHECKOUT / "scripts/Containerfile").read_text())
    assert [command.replace("\\", "").split()[-1] for command in commands] == [*REQUIREMENTS, "dist/*.whl"]
    assert all("--no-deps" in command for command in commands)
