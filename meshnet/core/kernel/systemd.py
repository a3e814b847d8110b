"""Work with systemd from inside meshnet's unit."""

import contextlib
import os
import socket
import time
from collections.abc import Iterable, Sequence

from meshnet.core.kernel import cgroups
from meshnet.core.kernel.process.run import run
from meshnet.core.model.errors import ToolError, UsageError

STOP_TIMEOUT_SECONDS = 600
RUNTIME_DIRECTORY = "meshnet-unit"
RUNTIME_UNITS = "/run/systemd/system"


def is_booted() -> bool:
    return os.path.isdir(RUNTIME_UNITS)


def cgroup_unit(path: str) -> str:
    """Return the unit whose start creates a cgroup or its closest parent, or "" if there is none.

    Raises UsageError if something else than the start of a system unit recreates the cgroup.
    """
    parts = path.split("/")
    unit = ""
    for depth, part in enumerate(parts, 1):
        if part.endswith(".scope") or (part.endswith(".service") and depth < len(parts)):
            parent = "/".join(parts[: depth - 1 if part.endswith(".scope") else depth])
            raise UsageError(
                f"cgroups: no unit can run before {path} is created, so its interception would not last",
                hint=f"select {parent or 'a slice'} or a user instead",
            )
        if not part.endswith((".slice", ".service")):
            break
        unit = part.removeprefix("_")  # systemd's escape for names such as cpu.service
    return "" if unit == "system.slice" else unit  # always there, and meshnet's own unit is in it


def create_cgroups(paths: Iterable[str]) -> list[int | None]:
    """Create missing cgroups and return the ids of all. systemd adopts them when it starts their units."""
    ids = []
    for path in paths:
        try:
            os.makedirs(cgroups.directory(path), exist_ok=True)
        except OSError as error:
            raise ToolError(f"cannot create the cgroup {path}: {error.strerror}") from error
        ids.append(cgroups.cgroup_id(path))
    return ids


def require_matching_slices(paths: Iterable[str]) -> None:
    """Raise UsageError if a service will start in another cgroup than its path says."""
    for path in paths:
        if not is_booted() or not (unit := cgroup_unit(path)).endswith(".service"):
            continue
        actual = _systemctl("show", "--value", "--property=Slice", unit).strip()
        if actual and actual != f"-.slice/{path}".split("/")[-2].removeprefix("_"):
            raise UsageError(
                f"cgroups: {unit} runs in {actual}, so {path} would select nothing",
                hint="correct the path, or the service's Slice=",
            )


def await_stops(units: Sequence[str]) -> None:
    """Wait until none of the units is being stopped, which deletes its cgroup."""
    deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
    while is_booted():
        jobs = (line.split() for line in _systemctl("list-jobs", "--full", "--no-legend", *units).splitlines())
        if not any("stop" in job or "restart" in job for job in jobs):
            return
        if time.monotonic() > deadline:
            raise ToolError(f"timed out waiting for {' or '.join(units)} to stop")
        time.sleep(0.1)


def require_before_start(unit: str, name: str, settings: str) -> list[str]:
    """Write a service that runs before each start of a unit, and return its files. Raises ToolError.

    It takes effect with ``reload_units``, and lasts until a reboot or until its files are deleted.
    """
    path = f"{RUNTIME_UNITS}/{name}"
    link = f"{RUNTIME_UNITS}/{unit}.requires/{name}"
    # With PartOf, a restart of the unit causes a new run instead of joining one that is about to end.
    header = f"[Unit]\nDefaultDependencies=no\nBefore={unit}\nPartOf={unit}\nConditionPathExists={RUNTIME_UNITS}/%n\n"
    try:
        with open(path, "w", encoding="utf-8") as file:
            file.write(header + settings)
        os.makedirs(os.path.dirname(link), exist_ok=True)
        with contextlib.suppress(FileExistsError):
            os.symlink(path, link)
    except OSError as error:
        raise ToolError(f"cannot write {path}: {error.strerror}") from error
    return [link, path]


def reload_units() -> None:
    _systemctl("daemon-reload")


def notify_ready() -> None:
    """Tell the service manager that start-up is complete, if one still listens. See sd_notify(3)."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(5)  # a socket that nobody reads fills up
            sock.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)


def _systemctl(*arguments: str) -> str:
    result = run(["systemctl", *arguments])
    if not result.ok:
        raise ToolError(f"`systemctl {arguments[0]}` failed", detail=result.err)
    return result.out
