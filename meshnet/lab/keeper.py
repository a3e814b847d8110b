"""A lab that outlives the command which built it: a process in the background that holds places and servers.

``python -m meshnet.lab.keeper <prefix> '<told as JSON>'``. It writes ``ready`` on stdout when everything runs, and
takes everything down at SIGTERM. Killed, its servers end with it, and only names are left; ``stop_lab`` finds both, by
the prefix, and needs no file that says what there is.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

from meshnet.kernel import netns
from meshnet.lab.process import start
from meshnet.lab.scenario import Application, Row, Scenario, Sidecar, Variant
from meshnet.lab.testbed import Testbed
from meshnet.lab.topology import ADDRESSES
from meshnet.model.errors import MeshnetError, NamespaceError
from meshnet.model.layout import table
from meshnet.model.value import value
from meshnet.sidecar.envoy import DeclaredPort
from meshnet.sidecar.process import module_command
from meshnet.spec.dump import to_document
from meshnet.spec.load import load_body

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any

    from meshnet.lab.scenario import ApplicationKind, LabBackend, SidecarKind
    from meshnet.model.spec import Spec

PREFIX = "mnlab-"
MODULE = "meshnet.lab.keeper"
ENDING_SECONDS = 15.0


@value
class LabHost:
    namespace: str
    ipv4: str
    ipv6: str


@value
class RunningLab:
    """A lab that is running. ``keeper`` is the id of the process that holds it."""

    keeper: int
    sidecar: str
    places: dict[str, LabHost]

    def __str__(self) -> str:
        rows = [(name, place.namespace, place.ipv4, place.ipv6) for name, place in self.places.items()]
        hint = f"try: meshnet lab shell client -- curl -s http://{self.places['pod'].ipv4}/peer"
        return f"{table(('place', 'namespace', 'IPv4', 'IPv6'), rows)}\n\n{hint}"


def start_lab(
    spec: Spec, sidecar: SidecarKind, application: ApplicationKind, backend: LabBackend, prefix: str
) -> RunningLab:
    """Build a lab for a spec and leave it running; an earlier one of this prefix is cleared first.

    The process stays when the caller ends. Errors: ToolError with the keeper's words.
    """
    stop_lab(prefix)
    told = {"spec": to_document(spec), "sidecar": sidecar, "application": application, "backend": backend}
    child = start("the lab", module_command(MODULE, prefix, json.dumps(told)), ready_within=60.0)
    places = {name: LabHost(f"{prefix}{name}", ADDRESSES[name][4], ADDRESSES[name][6]) for name in ("client", "pod")}
    return RunningLab(child.pid, sidecar, places)


def stop_lab(prefix: str = PREFIX) -> tuple[int, list[str]]:
    """End the keepers of a prefix and take its names away; how many and which. Nothing else is touched."""
    pids = find_keepers(prefix)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    end = time.monotonic() + ENDING_SECONDS
    while any(_alive(pid) for pid in pids) and time.monotonic() < end:
        time.sleep(0.02)
    for pid in pids:
        if pid in find_keepers(prefix):  # asked again: the number may be somebody else's by now
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    left = find_namespaces(prefix)
    for name in left:
        with contextlib.suppress(NamespaceError):
            netns.delete(name)
    return len(pids), left


def find_namespaces(prefix: str = PREFIX) -> list[str]:
    """The namespaces of a prefix."""
    folder = Path(netns.NETNS_DIRECTORIES[0])
    return sorted(path.name for path in folder.iterdir() if path.name.startswith(prefix)) if folder.is_dir() else []


def find_keepers(prefix: str) -> list[int]:
    """The processes that keep a lab of this prefix, known by their command line."""
    found = []
    for path in Path("/proc").iterdir():
        if not path.name.isdigit():
            continue
        with contextlib.suppress(OSError):
            words = path.joinpath("cmdline").read_bytes().split(b"\0")
            if words[2:5] == [b"-m", MODULE.encode(), prefix.encode()]:
                found.append(int(path.name))
    return found


def _alive(pid: int) -> bool:
    """Whether a process runs; one that ended and was not waited for yet does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def main(arguments: list[str]) -> int:
    """Keep a lab until SIGTERM; the exit code is one of those in ``model.errors``."""
    prefix, told = arguments[0], json.loads(arguments[1])
    os.setsid()  # the terminal's Ctrl-C is for the command that was typed, not for the lab
    try:
        with Testbed(_row(told), prefix=prefix, watched=False):
            ended: list[int] = []
            signal.signal(signal.SIGTERM, lambda number, _frame: ended.append(number))
            print("ready", flush=True)
            while not ended:
                signal.pause()
    except MeshnetError as error:
        print("\n".join(error.lines()), file=sys.stderr)
        return error.exit_code
    return 0


def _row(told: dict[str, Any]) -> Row:
    spec = load_body(told["spec"], "spec")
    # Envoy reads X-Forwarded-For only if it knows that the port speaks HTTP.
    declared = (DeclaredPort(80),) if spec.inbound.client_address == "x-forwarded-for" else ()
    variant = Variant(
        spec=spec,
        sidecar=Sidecar(told["sidecar"], declared),
        application=Application(told["application"]),
    )
    return Row(Scenario("up", "", "", "", (variant,)), variant, 4, told["backend"])


def _stopped(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _stopped)  # also while it is being built: what there is goes again
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(0)
