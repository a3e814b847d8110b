"""Build and run the load generators, load.c for TCP and datagrams.c for UDP."""

import contextlib
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from meshnet.core.kernel.netns import Namespace

ECHO_PORT, SINK_PORT = 45001, 45003
NICENESS = -15


def build_load_generator(directory: Path, name: str = "load") -> str:
    """Compile a load generator into ``directory`` and return its path."""
    source = Path(__file__).with_name(f"{name}.c")
    subprocess.run(("gcc", "-O2", "-Wall", "-Werror", "-o", directory / name, source), check=True)
    return str(directory / name)


def run_load(client: Namespace, *argv: object, prepare: Callable[[], None] | None = None) -> list[float]:
    """Run a load generator, and return its figures: the rate, and for connections then their median microseconds.

    ``prepare`` runs in the new process, to choose its CPU and priority.
    """
    with client.entered():
        output = subprocess.check_output(list(map(str, argv)), timeout=60, preexec_fn=prepare)
    return list(map(float, output.split()))


@contextlib.contextmanager
def running_server(load_binary: str, namespace: Namespace) -> Iterator[None]:
    """Run the load generator's server in a namespace for the duration of the block."""
    with namespace.entered():
        server = subprocess.Popen(
            (load_binary, "serve", str(ECHO_PORT), str(SINK_PORT)),
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=pin_server,
        )
    try:
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        yield
    finally:
        server.kill()
        server.wait()


def pin_client() -> None:
    """Pin the calling process to the first CPU."""
    pin_to_cpu(min(os.sched_getaffinity(0)))


def pin_server() -> None:
    """Pin the calling process to the last CPU, away from the client."""
    pin_to_cpu(max(os.sched_getaffinity(0)))


def pin_to_cpu(cpu: int) -> None:
    """Pin the calling process to one CPU, and raise its priority if permitted."""
    os.sched_setaffinity(0, {cpu})
    # With real-time priority, a process that spins would stop everything else, including its own timeout.
    with contextlib.suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
