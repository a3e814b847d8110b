"""Find out which kernel modules are missing, and say how to get them."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence

from meshnet.core.model.errors import MissingFeatureError, ToolError
from meshnet.core.model.features import CommandFeature

MODULES_DIRECTORY = "/lib/modules"
LOADED_DIRECTORY = "/sys/module"
LOADED_LIST = "/proc/modules"


def unloaded(names: Iterable[str]) -> list[str]:
    """Return the modules that are neither loaded nor built in.

    Without the kernel's files, as in a container, the built-in ones are unknown. A kernel that has loaded no module at
    all is then taken to have everything built in.
    """
    built_in = {_module_name(path) for path in _read(f"{_directory()}/modules.builtin").split()}
    loaded = {line.partition(" ")[0] for line in _read(LOADED_LIST).splitlines()}
    if not (built_in or loaded):
        return []
    return [name for name in names if name not in built_in | loaded and not os.path.isdir(f"{LOADED_DIRECTORY}/{name}")]


def are_listed() -> bool:
    """Return whether anything tells which modules the kernel has. A kernel without loadable modules lists none."""
    return bool(_read(LOADED_LIST) or _read(f"{_directory()}/modules.builtin"))


def culprits(names: Iterable[str]) -> list[str]:
    """Return the modules to blame after the kernel has failed to load one of these.

    If the file of one, or of one that it depends on, doesn't exist, the others may just not have had their turn.
    """
    suspects = unloaded(names)
    paths = {}
    if suspects:
        for line in _read(f"{_directory()}/modules.dep").splitlines():
            path, _, dependencies = line.partition(":")
            paths[_module_name(path)] = (path, *dependencies.split())
    absent = [name for name in suspects if paths and name not in paths]
    for path in (path for name in suspects for path in paths.get(name, ())):
        if not os.path.exists(os.path.join(_directory(), path)):
            absent += unloaded([_module_name(path)])
    return list(dict.fromkeys(absent)) or suspects


def describe(names: Sequence[str]) -> str:
    return f"the kernel module{'s' if len(names) > 1 else ''} {', '.join(names)}"


def remedy(names: Sequence[str]) -> str:
    """Return the steps that provide the modules, one on each line."""
    release = os.uname().release
    steps = [
        f"as root on the host, run: modprobe -a {' '.join(names)}",
        f"if that fails, reinstall the kernel's modules (Debian: apt install --reinstall linux-image-{release})",
    ]
    if os.path.isdir(MODULES_DIRECTORY) and os.listdir(MODULES_DIRECTORY) and not os.path.isdir(_directory()):
        steps.insert(0, f"reboot if the kernel was upgraded: {MODULES_DIRECTORY} has no modules for {release}")
    if not are_listed():
        steps[1] = "if this kernel has no loadable modules, use one that has them built in"
    return "\n".join(steps)


def feature_error(feature: CommandFeature, problem: str, hint: str = "") -> ToolError:
    """Return the error for a request that the kernel refused. It names the feature's modules if one is missing."""
    if names := culprits(feature.modules.split()):
        return MissingFeatureError(f"{feature.name} needs {describe(names)}", remedy(names), detail=problem)
    return ToolError(problem, hint or f"check that the kernel has {describe(feature.modules.split())}")


def _directory() -> str:
    return f"{MODULES_DIRECTORY}/{os.uname().release}"


def _module_name(path: str) -> str:
    return os.path.basename(path).partition(".")[0].replace("-", "_")


def _read(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""
