"""How a program of this package is started: as a Python process with the same package, whatever the current folder."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import meshnet

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.kernel.netns import NamespaceRef
    from meshnet.model.spec import Spec


def become_sidecar(spec: Spec, place: NamespaceRef, **limits: Any) -> None:
    """Turn this process into the embedded sidecar of a spec, in a namespace. ``limits`` are fields of ``Settings``.

    PermissionMissing, NamespaceError.
    """
    from meshnet.compiler.pipeline import resolve_families
    from meshnet.kernel import facts, netns
    from meshnet.model.value import replace
    from meshnet.sidecar.config import settings_of

    netns.require_capabilities(("CAP_NET_ADMIN", "CAP_SYS_ADMIN"), "a transparent proxy in a network namespace")
    with netns.open_namespace(place) as namespace, namespace.entered():
        families = resolve_families(spec, facts.gather_facts(place))
        settings = replace(settings_of(spec, families), **limits)
        argv = module_command("meshnet.sidecar", settings.to_json())
        os.execve(argv[0], argv, module_environment())  # noqa: S606


def module_command(module: str, *arguments: str) -> list[str]:
    """The words that run a module. With ``-P`` Python doesn't import files of the current folder, such as a json.py."""
    return [sys.executable, "-P", "-m", module, *arguments]


def module_environment() -> dict[str, str]:
    """This process's own, with the folder that the package was imported from first.

    Tests run from a checkout while another version may be installed: parent and child must be of one.
    """
    folder = str(Path(meshnet.__file__).resolve().parent.parent)
    paths = [folder, *filter(None, [os.environ.get("PYTHONPATH")])]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
