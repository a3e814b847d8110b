"""An import hook of the packed plugin and init program, which reads the modules that they always need from one file.

Finding and reading each module's own file takes a quarter of meshnet-init's time. Those files are still there, and any
module that the archive lacks is imported as usual. cni_binary.py writes the archives.
"""

from __future__ import annotations

import marshal
import sys
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # typing itself is in the archive
if TYPE_CHECKING:
    from types import CodeType, ModuleType


class ModuleArchive:
    """A finder and loader for the modules in one archive."""

    def __init__(self, directory: str, entry_point: str) -> None:
        self._directory = directory
        with open(f"{directory}/{entry_point}.modules", "rb") as file:
            self._modules: dict[str, tuple[str, CodeType]] = marshal.loads(file.read())

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name not in self._modules:
            return None
        relative_path, code = self._modules.pop(name)
        path = f"{self._directory}/{relative_path}"
        spec = ModuleSpec(name, self, origin=path, loader_state=code)
        spec.has_location = True
        if path.endswith("/__init__.pyc"):
            spec.submodule_search_locations = [path.removesuffix("/__init__.pyc")]
        return spec

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        exec(module.__spec__.loader_state, vars(module))


def run(entry_point: str) -> None:
    """Import a program's main module with the help of its archive, and run the program."""
    sys.meta_path.insert(0, ModuleArchive(sys.path[0], entry_point))
    __import__(entry_point)
    sys.modules[entry_point].run()
