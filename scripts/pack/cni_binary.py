"""Build dist/meshnet-cni, a relocatable directory that runs meshnet-cni and meshnet-init on nodes without Python.

It contains the interpreter, the bytecode of every module that the two programs can import, the shared libraries
(including libc and the dynamic loader), and a launcher written in C. The result is smaller and starts faster than the
output of general-purpose packers. ``make bench`` measures its start-up time.
"""

from __future__ import annotations

import importlib.util
import marshal
import py_compile
import re
import shutil
import subprocess
import sys
from modulefinder import ModuleFinder
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(sys.argv[1]).absolute() if len(sys.argv) > 1 else ROOT / "dist" / "meshnet-cni"
PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
ENTRY_POINTS = {"meshnet-cni": "meshnet.cni.plugin.entry", "meshnet-init": "meshnet.cli.init"}
EXCLUDED_MODULES = [
    "pyroute2",
    "scapy",
    "click",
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

HIDDEN_IMPORTS = ["encodings.ascii", "encodings.idna", "encodings.latin_1", "encodings.utf_8", "zipimport", "traceback"]
"""Modules that are imported dynamically, which ModuleFinder cannot detect."""


def main() -> None:
    if TARGET.exists():
        shutil.rmtree(TARGET)
    modules, extensions = find_modules()
    lib_dir = TARGET / "lib"
    compile_modules(modules, lib_dir / PYTHON)
    binary = Path(sys.executable).resolve()
    (TARGET / "bin").mkdir(parents=True)
    shutil.copy(binary, TARGET / "bin" / PYTHON)
    for path in extensions:
        (lib_dir / PYTHON / "lib-dynload").mkdir(parents=True, exist_ok=True)
        shutil.copy(path, lib_dir / PYTHON / "lib-dynload" / path.name)
    loader = copy_libraries([binary, *extensions], lib_dir)
    build_launcher(loader)
    strip_and_set_permissions()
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


def compile_modules(modules: dict[str, Path], target: Path) -> None:
    """Compile modules into ``target`` as unchecked .pyc files, which stay valid even if their timestamps change."""
    for name, path in modules.items():
        parts = name.split(".")
        destination = target.joinpath(*parts, "__init__") if path.name == "__init__.py" else target.joinpath(*parts)
        destination.parent.mkdir(parents=True, exist_ok=True)
        display_path = f"{name.replace('.', '/')}.py"  # keep the build directory out of tracebacks
        py_compile.compile(
            str(path),
            f"{destination}.pyc",
            dfile=display_path,
            doraise=True,
            optimize=2,
            invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH,
        )
        with open(f"{destination}.pyc", "rb") as file:
            assert file.read(4) == importlib.util.MAGIC_NUMBER
            file.read(12)  # skip the rest of the header, then check that the code loads
            marshal.load(file)


def copy_libraries(binaries: list[Path], target: Path) -> str:
    """Copy the shared libraries that the binaries need into ``target``, and return the dynamic loader's name."""
    loader = ""
    for binary in binaries:
        ldd_output = subprocess.run(("ldd", binary), capture_output=True, text=True, check=True).stdout
        for path in re.findall(r"(/\S+) \(0x", ldd_output):
            name = Path(path).name
            if name.startswith("ld-linux"):
                loader = name
            if not (target / name).exists():
                shutil.copy(Path(path).resolve(), target / name)
    assert loader, "no dynamic loader among the libraries"
    return loader


def build_launcher(loader: str) -> None:
    defines = (f'-DLOADER="{loader}"', f'-DPYTHON="{PYTHON}"')
    source = Path(__file__).with_name("launcher.c")
    argv = (
        "gcc",
        "-static",
        "-Os",
        "-Wall",
        "-Wextra",
        "-Werror",
        "-s",
        *defines,
        "-o",
        TARGET / "meshnet-cni",
        source,
    )
    subprocess.run(argv, check=True)
    (TARGET / "meshnet-init").hardlink_to(TARGET / "meshnet-cni")


def strip_and_set_permissions() -> None:
    """Strip the binaries and make all files world-readable."""
    for path in [*(TARGET / "bin").iterdir(), *(TARGET / "lib").rglob("*.so*")]:
        path.chmod(0o755)
        if not path.name.startswith("ld-linux"):
            subprocess.run(("strip", "--strip-unneeded", path), check=False, capture_output=True)
    for path in [TARGET, *TARGET.rglob("*")]:
        # Root in a pod's user namespace is an unprivileged user on the node, and must be able to read them.
        path.chmod(
            0o755 if path.is_dir() or path.parent.name == "bin" or ".so" in path.name else path.stat().st_mode | 0o444
        )


main()
