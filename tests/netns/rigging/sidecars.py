"""Start ``meshnet sidecar``, and wait for its counters."""

from pathlib import Path

from meshnet.lab.testbed.process import Child
from meshnet.proxy.runtime.launch import module_command
from tests.waiting import wait_until

HEAD = "apiVersion: meshnet/v1\nkind: Interception\n"


def sidecar_command(fields, *options):
    return ["/usr/bin/env", f"MESHNET_SPEC={HEAD}{fields}", *module_command("meshnet", "sidecar", *options)]


def workers_of(process):
    return [int(pid) for pid in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()]


def wait_for_stats(sidecar: Child, count: int = 0, counter: str = "open") -> dict[str, int]:
    """Wait until a counter, by default that of open connections, is exactly ``count``. Return all counters."""
    return wait_until(lambda: (stats := sidecar.stats())[counter] == count and stats, explain=sidecar.stats)
