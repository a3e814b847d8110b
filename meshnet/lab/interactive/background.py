"""The background process that keeps the namespaces and servers of ``meshnet lab up`` running.

Run as ``python -m meshnet.lab.interactive.background <prefix> '<JSON config>'``. It prints ``ready`` once everything
is running, and tears the lab down on SIGTERM. If it is killed, its servers exit and only the named namespaces remain.
``stop_lab`` finds these processes and namespaces by their prefix, so no state file is needed.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import tempfile
import time
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from types import FrameType
from typing import Any

from meshnet.core.kernel import netns
from meshnet.core.model.errors import MeshnetError, NamespaceError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.layout import table
from meshnet.core.spec.record import from_record, to_record
from meshnet.lab.interactive import trial
from meshnet.lab.runs.testbed import Testbed
from meshnet.lab.scenario import ApplicationKind, LabBackend, Run, Scenario, SidecarKind
from meshnet.lab.testbed.process import start
from meshnet.lab.testbed.services import own_cgroup, remove_abandoned
from meshnet.lab.testbed.topology import DEVICES
from meshnet.proxy.runtime.launch import module_command

PREFIX = "mnlab-"
HOSTS = ("client", "pod", "guest", "backend", "node", "second-pod", "third-pod", *DEVICES)
MODULE = "meshnet.lab.interactive.background"
MODULE_NAMES = (MODULE.encode(), b"meshnet.lab.keeper")  # the latter is in a lab that 0.3.0 started
STOP_TIMEOUT_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class LabHost:
    namespace: str
    ipv4: str
    ipv6: str


@dataclass(frozen=True, slots=True)
class RunningLab:
    """A running interactive lab. ``keeper`` is the pid of its background process.

    ``labels`` says for each of the ``commands`` which way its request should take, if that is known.
    """

    keeper: int
    sidecar: str
    hosts: dict[str, LabHost]
    commands: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()

    def __str__(self) -> str:
        rows = [(name, host.namespace, host.ipv4, host.ipv6) for name, host in self.hosts.items()]
        lines = [table(("host", "namespace", "IPv4", "IPv6"), rows), ""]
        for command, label in zip_longest(self.commands, self.labels):
            if label:
                lines += [f"{label}:", f"  try: {command}"]
            else:
                lines.append(f"try: {command}")
        return "\n".join(lines).rstrip()


def start_lab(
    spec: AnySpec, sidecar: SidecarKind, application: ApplicationKind, backend: LabBackend, prefix: str
) -> RunningLab:
    """Start a lab for a spec in the background, replacing any lab with the same prefix.

    The lab keeps running after the caller exits. Raises ToolError if it fails to start.
    """
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as file:  # its lists may not fit on a command line
        json.dump(to_record(spec), file)
        file.flush()
        config = {"spec": file.name, "sidecar": sidecar, "application": application, "backend": backend}
        return _start_keeper(config, prefix)


def start_scenario(reference: str, backend: LabBackend, prefix: str) -> RunningLab:
    """Like ``start_lab``, for the scenario ``NAME`` or ``NAME/VARIANT``. Its steps are left to the user."""
    return _start_keeper({"scenario": reference, "backend": backend}, prefix)


def _start_keeper(config: dict[str, Any], prefix: str) -> RunningLab:
    scenario = _build_scenario(config)  # report a mistake before stopping the running lab
    stop_lab(prefix)
    child = start("the lab", module_command(MODULE, prefix, json.dumps(config)), timeout=60.0)
    layout = scenario.layout
    hosts = {name: LabHost(prefix + name, *layout.addresses(name).values()) for name in layout.namespaces}
    commands = json.loads(child.stderr.splitlines()[-1])
    return RunningLab(child.pid, scenario.variants[0].sidecar.kind, hosts, tuple(commands), tuple(commands.values()))


def stop_lab(prefix: str = PREFIX) -> tuple[int, list[str]]:
    """Stop the lab with this prefix. Return (number of processes stopped, names of leftover namespaces deleted)."""
    pids = find_keepers(prefix)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
    while any(_is_alive(pid) for pid in pids) and time.monotonic() < deadline:
        time.sleep(0.02)
    for pid in pids:
        if pid in find_keepers(prefix):  # don't kill an unrelated process that has reused the pid
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    leftovers = find_namespaces(prefix)
    for name in leftovers:
        with contextlib.suppress(NamespaceError):
            netns.delete(name)
    if leftovers:
        remove_abandoned(own_cgroup())
    return len(pids), leftovers


def find_namespaces(prefix: str = PREFIX) -> list[str]:
    """Return the names of the lab's namespaces that currently exist, such as ``mnlab-pod``."""
    directory = Path(netns.NETNS_DIRECTORIES[0])
    return [prefix + host for host in HOSTS if (directory / (prefix + host)).exists()]


def find_keepers(prefix: str) -> list[int]:
    """Return the pids of the keepers for ``prefix``, identified by their command line."""
    pids = []
    for path in Path("/proc").iterdir():
        if not path.name.isdigit():
            continue
        with contextlib.suppress(OSError):
            argv = path.joinpath("cmdline").read_bytes().split(b"\0")
            arguments = argv[-5:-2]  # before the configuration, and the empty string after the last NUL
            if any(arguments == [b"-m", name, prefix.encode()] for name in MODULE_NAMES):
                pids.append(int(path.name))
    return pids


def _is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii")
    except OSError:
        return False
    _, _, after_name = stat.rpartition(")")  # the format is "pid (name) state ..."
    state, *_ = after_name.split()
    return state != "Z"


def main(arguments: list[str]) -> int:
    """Run the lab until SIGTERM and return the exit code. ``arguments`` is [prefix, JSON config]."""
    prefix = arguments[0]
    config = json.loads(arguments[1])
    os.setsid()  # detach from the terminal, so that Ctrl-C does not stop the lab
    try:
        scenario = _build_scenario(config)
        (variant,) = scenario.variants
        backend = config["backend"]
        if variant.rules and backend not in variant.backends:
            backend = variant.backends[0]
        with Testbed(Run(scenario, variant, variant.families[0], backend), prefix=prefix, capture=False) as testbed:
            # For _start_keeper, which doesn't know where the cgroups are.
            print(json.dumps(trial.labelled_commands(variant, prefix, testbed.services)), file=sys.stderr, flush=True)
            signals: list[int] = []
            signal.signal(signal.SIGTERM, lambda number, _frame: signals.append(number))
            print("ready", flush=True)
            while not signals:
                signal.pause()
    except MeshnetError as error:
        print("\n".join(error.lines()), file=sys.stderr)
        return error.exit_code
    return 0


def _build_scenario(config: dict[str, Any]) -> Scenario:
    if "scenario" in config:
        return trial.find_variant(config["scenario"])
    spec = from_record(json.loads(Path(config["spec"]).read_text(encoding="utf-8")), "spec")
    return trial.scenario_for_spec(spec, config["sidecar"], config["application"])


def _raise_interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _raise_interrupt)  # also clean up if SIGTERM arrives during setup
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(0)
