"""Build dist/meshnet-cni, a relocatable directory that runs meshnet-cni and meshnet-init on nodes without Python.

It contains the interpreter, the bytecode of every module that the two programs can import, the shared libraries
(including libc and the dynamic loader), and a launcher written in C. The result is smaller and starts faster than the
output of general-purpose packers. ``make bench`` measures its start-up time.
"""

from __future__ import annotations

import marshal
import shutil
import subprocess
import sys
from modulefinder import ModuleFinder
from pathlib import Path

from runtime import PYTHON, ROOT, compile_launcher, compile_modules, copy_libraries, strip_and_set_permissions

TARGET = Path(sys.argv[1]).absolute() if len(sys.argv) > 1 else ROOT / "dist" / "meshnet-cni"
ENTRY_POINTS = {"meshnet-cni": "meshnet.cni.plugin.entry", "meshnet-init": "meshnet.init.main"}
USUAL_LATE_IMPORTS = {
    "meshnet-cni": ["meshnet.cni.plugin.verbs", "meshnet.cni.plugin.delete"],
    "meshnet-init": ["meshnet.core.compiler.passes.order", "meshnet.core.kernel.netlink.routes"],
}
"""These go into each program's archive too. The plugin's has only what a pod outside the mesh needs."""

PYC_HEADER_BYTES = 16
EXCLUDED_MODULES = [
    "meshnet.api",
    "meshnet.sandbox",
    "pyroute2",
    "scapy",
    "click",
    "dns",
    "iptc",
    "tkinter",
    "distutils",
    "setuptools",
    "pip",
    "test",
    "doctest",
    "pdb",
]
EXCLUDED_MODULES += [
    "unittest",
    "pydoc",
    "multiprocessing",
    "xmlrpc",
    "asyncio",
    "sqlite3",
    "curses",
    "ftplib",
    "netrc",
    "readline",
    "rlcompleter",
    "sitecustomize",
    "usercustomize",
]
"""Modules that appear in reachable import statements, but that neither program ever loads."""

HIDDEN_IMPORTS = [
    "module_archive",
    "encodings.ascii",
    "encodings.idna",
    "encodings.latin_1",
    "encodings.utf_8",
    "zipimport",
    "traceback",
]
"""Modules that are imported dynamically, which ModuleFinder cannot detect."""


def main() -> None:
    if TARGET.exists():
        shutil.rmtree(TARGET)
    modules, extensions = find_modules()
    lib_dir = TARGET / "lib"
    compile_modules(modules, lib_dir / PYTHON, optimize=2)
    for program, entry_point in ENTRY_POINTS.items():
        write_archive(lib_dir / PYTHON, entry_point, USUAL_LATE_IMPORTS[program])
    binary = Path(sys.executable).resolve()
    (TARGET / "bin").mkdir(parents=True)
    shutil.copy(binary, TARGET / "bin" / PYTHON)
    for path in extensions:
        (lib_dir / PYTHON / "lib-dynload").mkdir(parents=True, exist_ok=True)
        shutil.copy(path, lib_dir / PYTHON / "lib-dynload" / path.name)
    loader = copy_libraries([binary, *extensions], lib_dir)
    build_launcher(loader)
    strip_and_set_permissions(TARGET)
    size = sum(path.stat().st_size for path in TARGET.rglob("*") if path.is_file() and not path.is_symlink())
    print(f"{TARGET}: {size / 1e6:.1f} MB, {len(modules)} modules", file=sys.stderr)


def find_modules() -> tuple[dict[str, Path], list[Path]]:
    """Return the modules that the entry points can import, as (source files by module name, C extension files)."""
    standard = [path for path in sys.path if path and "site-packages" not in path and "dist-packages" not in path]
    packages = [path for path in sys.path if "packages" in path]
    finder = ModuleFinder([str(ROOT), *standard, *packages], excludes=EXCLUDED_MODULES)
    script = "\n".join(f"import {name}" for name in [*ENTRY_POINTS.values(), *HIDDEN_IMPORTS])
    import_script = TARGET.parent / "reach.py"
    import_script.parent.mkdir(parents=True, exist_ok=True)
    import_script.write_text(script)
    try:
        finder.run_script(str(import_script))
    finally:
        import_script.unlink()
    sources: dict[str, Path] = {}
    extensions: list[Path] = []
    for name, module in finder.modules.items():
        if name == "__main__" or not module.__file__:
            continue
        path = Path(module.__file__)
        if path.suffix == ".py":
            sources[name] = path
        elif path.suffix == ".so":
            extensions.append(path.resolve())
    return sources, extensions


def write_archive(library: Path, entry_point: str, late_imports: list[str]) -> None:
    """Collect the compiled modules that these imports load in one file, for module_archive.py."""
    script = f"""
import sys
sys.path.insert(0, {str(library)!r})
import module_archive
loaded_before = set(sys.modules)
import {", ".join([entry_point, *late_imports])}
for name in sorted(set(sys.modules) - loaded_before):
    spec = getattr(sys.modules[name], "__spec__", None)
    if spec and spec.name == name and spec.origin.endswith(".pyc"):
        print(name, spec.origin)
"""
    listing = subprocess.check_output((sys.executable, "-I", "-S", "-c", script), text=True)
    modules = {}
    for line in listing.splitlines():
        name, _, origin = line.partition(" ")
        path = Path(origin)
        code = marshal.loads(path.read_bytes()[PYC_HEADER_BYTES:])
        modules[name] = (str(path.relative_to(library)), code)
    (library / f"{entry_point}.modules").write_bytes(marshal.dumps(modules))


def build_launcher(loader: str) -> None:
    compile_launcher("launcher.c", TARGET / "meshnet-cni", {"LOADER": loader, "PYTHON": PYTHON})
    (TARGET / "meshnet-init").hardlink_to(TARGET / "meshnet-cni")


main()
