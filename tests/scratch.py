"""Prerequisite checks and temporary namespaces for tests that use the real kernel."""

from __future__ import annotations

import os
import shutil
from typing import TYPE_CHECKING

import pytest

from tests.netns.pods import Scratch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


def require(tools: Iterable[str], *missing: str) -> None:
    """Fail, rather than skip, without root or one of the tools. ``missing`` lists other unmet prerequisites."""
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    unmet = [*(tool for tool in tools if shutil.which(tool, path=path) is None), *missing]
    assert os.geteuid() == 0, "kernel tests need root"
    assert not unmet, f"kernel tests need {', '.join(unmet)}: run make setup"


@pytest.fixture
def scratch() -> Iterator[Scratch]:
    namespaces = Scratch()
    yield namespaces
    namespaces.clean()
