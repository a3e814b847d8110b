"""Transparent traffic interception on Linux: compile a spec to netfilter rules, apply, verify and explain them.

    import meshnet

    spec = meshnet.load("pod.yaml")
    meshnet.apply(spec, netns="pod")
    for finding in meshnet.doctor(netns="pod"):
        print(finding.summary, finding.fix)

docs/guides/python.md shows the most common tasks. The names below are imported lazily, on first use.
"""

import sys
from typing import TYPE_CHECKING, Any

__version__ = "0.10.0"


class _OldPaths:
    """Asked last, so ``compat`` is loaded only if a module of meshnet is not found."""

    def find_spec(self, name: str, path: object, _target: object = None, /) -> Any:
        if not name.startswith("meshnet.") or name == "meshnet.compat":
            return None
        from meshnet.compat import MovedModules

        return MovedModules().find_spec(name, path)


sys.meta_path.append(_OldPaths())

if TYPE_CHECKING:
    from meshnet.api.changes import apply as apply
    from meshnet.api.changes import compile as compile
    from meshnet.api.changes import confirm as confirm
    from meshnet.api.changes import diff as diff
    from meshnet.api.changes import remove as remove
    from meshnet.api.checkup import doctor as doctor
    from meshnet.api.diagnose import explain as explain
    from meshnet.api.equivalence import compare as compare
    from meshnet.api.probes import trace as trace
    from meshnet.api.probes import verify as verify
    from meshnet.api.probes import watch as watch
    from meshnet.api.specs import load as load
    from meshnet.api.state import status as status
    from meshnet.core.model.errors import BusyError as BusyError
    from meshnet.core.model.errors import InvalidValue as InvalidValue
    from meshnet.core.model.errors import MeshnetError as MeshnetError
    from meshnet.core.model.errors import MissingToolError as MissingToolError
    from meshnet.core.model.errors import NamespaceError as NamespaceError
    from meshnet.core.model.errors import PermissionMissing as PermissionMissing
    from meshnet.core.model.errors import RulesError as RulesError
    from meshnet.core.model.errors import SpecError as SpecError
    from meshnet.core.model.errors import StoreError as StoreError
    from meshnet.core.model.errors import ToolError as ToolError
    from meshnet.core.model.errors import UnsupportedError as UnsupportedError
    from meshnet.core.model.errors import UsageError as UsageError
    from meshnet.core.model.host_spec import HostSpec as HostSpec
    from meshnet.core.model.spec import Spec as Spec
    from meshnet.diagnosis.packet import Packet as Packet
    from meshnet.diagnosis.pod import PodSettings as PodSettings
    from meshnet.sandbox.python_api import RunResult as RunResult
    from meshnet.sandbox.python_api import run as run
else:
    _EXPORTS_BY_MODULE = {
        "meshnet.api": "apply compare compile confirm diff doctor explain load remove status trace verify watch",
        "meshnet.diagnosis.packet": "Packet",
        "meshnet.diagnosis.pod": "PodSettings",
        "meshnet.core.model.errors": "BusyError InvalidValue MeshnetError MissingToolError NamespaceError "
        "PermissionMissing RulesError SpecError StoreError ToolError UnsupportedError UsageError",
        "meshnet.core.model.host_spec": "HostSpec",
        "meshnet.core.model.spec": "Spec",
        "meshnet.sandbox.python_api": "RunResult run",
    }
    __all__ = sorted(" ".join(_EXPORTS_BY_MODULE.values()).split())

    def __getattr__(name):
        from importlib import import_module

        for module, names in _EXPORTS_BY_MODULE.items():
            if name in names.split():
                return getattr(import_module(module), name)
        raise AttributeError(f"module 'meshnet' has no attribute {name!r}")

    def __dir__():
        return [*globals(), *__all__]
