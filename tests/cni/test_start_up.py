"""The modules that a complete ADD imports, tested against the kernel."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import TYPE_CHECKING, Any

from tests.cni.conftest import netns_path
from tests.unit.cni.test_start_up import (
    ADD_MODULES,
    ROOT,
    SCRIPT,
    STDLIB_MODULES,
    VERSION_MODULES,
    external_packages,
    meshnet_modules,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import Namespace


def test_complete_add_imports_exactly_the_listed_modules(config: Callable[..., dict[str, Any]], pod: Namespace) -> None:
    environment = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0", "CNI_NETNS": netns_path(pod)}
    argv = (sys.executable, "-I", "-S", "-c", SCRIPT, str(ROOT), json.dumps(config()))
    stdout = subprocess.run(argv, env=environment, capture_output=True, text=True, check=True).stdout
    reply, _, modules = stdout.strip().rpartition("\n")
    assert reply.startswith("0 ")
    loaded = set(modules.split())
    passes = {name for name in meshnet_modules(loaded) if name.startswith("compiler.passes.")}
    assert meshnet_modules(loaded) - passes == VERSION_MODULES | ADD_MODULES
    assert external_packages(loaded) <= STDLIB_MODULES
