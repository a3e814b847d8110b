"""Start meshnet modules as Python processes that use the same copy of the package as this process."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path

import meshnet
from meshnet.core.kernel import debug
from meshnet.proxy.runtime.privilege import dies_with_parent
from meshnet.proxy.settings import Settings


def exec_lone_sidecar(settings: Settings) -> None:
    """Replace this process with a sidecar that has no supervisor."""
    # The proxy outlives the shell or script that started it, unless that asked for the opposite.
    argv = module_command("meshnet.sidecar", replace(settings, ends_with_parent=dies_with_parent()).to_json())
    debug.log_program(argv)
    os.execve(argv[0], argv, module_environment())  # noqa: S606


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs a module. ``-P`` stops Python importing from the current directory."""
    return [sys.executable, "-P", "-m", module, *arguments]


def module_environment() -> dict[str, str]:
    """Return the current environment with this copy of meshnet first on PYTHONPATH.

    Parent and child must run the same version, even if tests run from a checkout while another version is installed.
    """
    import_root = str(Path(meshnet.__file__).resolve().parent.parent)
    paths = [import_root]
    if inherited_path := os.environ.get("PYTHONPATH"):
        paths.append(inherited_path)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
