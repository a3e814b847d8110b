"""Starts, stops and controls the test cluster: Kubernetes 1.34 with two dual-stack nodes, and no DNS or registry.

| Machine | Addresses            | Pods                           | Runtime        |
| control | 10.77.0.1, fd77::1   |                                |                | the API server, and a client
| node1   | 10.77.0.11, fd77::11 | 10.244.1.0/24, fd44:0:0:1::/64 | containerd 1.7 |
| node2   | 10.77.0.12, fd77::12 | 10.244.2.0/24, fd44:0:0:2::/64 | containerd 2   |

Services are in 10.96.0.0/16 and fd96::/112. Pods are on a bridge, and are routed between nodes without NAT. A ``Setup``
can choose another network or runtime. Privileged pods share the host's kernel, so the cluster is no security boundary.
"""

from __future__ import annotations

import contextlib
import fcntl
import http.client
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster_build import CACHE, CHECKOUT, CONDA_BIN, FILES, SHARE, archive_path

NODES = {"node1": "10.77.0.11", "node2": "10.77.0.12"}
NODES_IPV6 = {"node1": "fd77::11", "node2": "fd77::12"}
POD_CIDRS = {"node1": ("10.244.1.0/24", "fd44:0:0:1::/64"), "node2": ("10.244.2.0/24", "fd44:0:0:2::/64")}
CONTROL_ADDRESS = "10.77.0.1"
CONTROL_IPV6 = "fd77::1"
PROXY_MODES = ("iptables", "nftables")
NO_PROXY_MODE = "none"
MACHINES = str(FILES / "machines.sh")
TIMEOUT_SECONDS = 300


@dataclass(frozen=True)
class Setup:
    """The pods' network, and the runtime of each node."""

    network: str = "bridge"
    runtimes: tuple[str, str] = ("containerd", "containerd2")
    has_kube_proxy: bool = True


class ApiRequestError(Exception):
    """An error response from the API server, with its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status} {message}")
        self.status = status


def wait_until(check: Callable[[], Any], problem: str, seconds: float = TIMEOUT_SECONDS) -> Any:
    """Return the first true result of ``check``. Raises AssertionError with ``problem`` on timeout."""
    started = time.monotonic()
    while not (result := check()):
        waited = time.monotonic() - started
        assert waited < seconds, f"{problem} after {seconds:g} s"
        time.sleep(min(0.3 + waited / 10, 3))  # a long wait means a busy machine
    return result


@contextlib.contextmanager
def exclusive(name: str) -> Iterator[None]:
    """Keep out the checks of other lanes that pass the same name."""
    with (CACHE / "run" / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class Cluster:
    """The cluster in CACHE. Methods that run a command return its output, and raise AssertionError if it fails."""

    def __init__(self) -> None:
        self.environment = os.environ | {
            "K": str(CACHE),
            "KUBECONFIG": str(SHARE / "pki/admin.conf"),
            "KUBECACHEDIR": str(CACHE / "run/kubectl"),
            "PATH": f"{Path(sys.executable).parent}:{CONDA_BIN}:{os.environ['PATH']}",
            "NO_PROXY": "*",
            "no_proxy": "*",
        }

    def is_up(self) -> bool:
        return self._run((MACHINES, "pid", "control"), check=False).returncode == 0

    def up(self, setup: Setup, proxy_mode: str = PROXY_MODES[0]) -> None:
        """Start the machines. With any network but the bridge, the nodes aren't ready until that is installed."""
        variables = (f"NETWORK={setup.network}", f"RUNTIMES={' '.join(setup.runtimes)}")
        self._run(("env", *variables, MACHINES, "up", proxy_mode), timeout=3 * TIMEOUT_SECONDS)

    def network(self) -> str:
        return (CACHE / "run/network").read_text().strip()

    def reads_folders(self, node: str) -> bool:
        """Return whether the node's runtime reads a network's folder of plugins. Only containerd 1.7 doesn't."""
        return (CACHE / "run" / node / "upper/etc/runtime").read_text().strip() != "containerd"

    def reboot(self, node: str) -> None:
        """Cut a node's power and start it again. It keeps its disk, and loses /run, its rules and its processes."""
        self._run((MACHINES, "reboot", node))

    def run_provider(self, node: str) -> None:
        """Start the node's /etc/provider, as each boot does."""
        self._run((MACHINES, "provider", node))

    def signal(self, node: str, container_id: str, name: str) -> None:
        """Send a signal to a container, which is named as in a pod's status."""
        self.on(node, "runtime", "signal", container_id.rpartition("/")[2], name)

    def down(self) -> None:
        self._run((MACHINES, "down"))

    def proxy_mode(self) -> str:
        return (CACHE / "run/proxy-mode").read_text().strip()

    def set_proxy_mode(self, mode: str) -> None:
        """Switch kube-proxy to one of PROXY_MODES, and wait until it has written its rules."""
        self._run((MACHINES, "proxy", mode))

    def load(self, *images: str) -> None:
        """Import built images into both nodes. An image that has been rebuilt replaces the old one for new pods."""
        for image in images:
            archive = archive_path(image)
            stamp = CACHE / "run" / archive.name
            with exclusive(archive.name):
                if not stamp.exists() or stamp.stat().st_mtime < archive.stat().st_mtime:
                    for node in NODES:
                        self.on(node, "runtime", "load", f"/share/{archive.name}", image)
                    stamp.touch()

    def unload(self, image: str) -> None:
        for node in NODES:
            self.on(node, "runtime", "unload", image)
        (CACHE / "run" / archive_path(image).name).unlink(missing_ok=True)

    def on(self, machine: str, *argv: str, stdin: str = "", check: bool = True) -> str:
        """Run one of a machine's own programs, such as curl or nft. It doesn't see the host's files."""
        return self._run((MACHINES, "on", machine, *argv), stdin, check).stdout

    def client_command(self, *argv: str) -> tuple[str, ...]:
        """Return the command line that ``client`` runs. It needs ``environment``."""
        return ("nsenter", f"--net=/proc/{self._pid('control')}/ns/net", *argv)

    def client(self, *argv: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a program of the host, such as kubectl, helm or meshnet, as an administrator at CONTROL_ADDRESS."""
        return self._run(self.client_command(*argv), stdin, check)

    def kubectl(self, *argv: str, stdin: str = "", check: bool = True) -> str:
        return self.client("kubectl", *argv, stdin=stdin, check=check).stdout

    def meshnet(self, *argv: str, stdin: str = "") -> str:
        return self.client(sys.executable, "-m", "meshnet", *argv, stdin=stdin).stdout

    def file(self, machine: str, path: str) -> Path:
        """Return the host's path to a file on a machine."""
        return Path(f"/proc/{self._pid(machine)}/root{path}")

    def api(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Send an API request as an administrator, which is cheaper than kubectl. Raises ApiRequestError."""
        connection = http.client.HTTPConnection("localhost", timeout=60)
        connection.sock = socket.socket(socket.AF_UNIX)
        try:
            connection.sock.settimeout(60)
            connection.sock.connect(str(CACHE / "run/control/var/api.sock"))
            headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
            connection.request(method, path, json.dumps(body) if body is not None else None, headers)
            response = connection.getresponse()
            reply = json.loads(response.read())
        finally:
            connection.close()
        if response.status >= 300:
            raise ApiRequestError(response.status, str(reply.get("message")))
        return reply

    def create_namespace(self, prefix: str) -> str:
        """Create a namespace, wait until pods may be created in it, and return its name."""
        name = self.api("POST", "/api/v1/namespaces", {"metadata": {"generateName": f"{prefix}-"}})["metadata"]["name"]
        wait_until(lambda: self.api("GET", f"/api/v1/namespaces/{name}/serviceaccounts")["items"], "no service account")
        return name

    def delete_namespace(self, name: str) -> None:
        """Delete a namespace, and wait until its pods are gone."""
        self.api("DELETE", f"/api/v1/namespaces/{name}")
        pods = f"/api/v1/namespaces/{name}/pods"
        self.api("DELETE", f"{pods}?gracePeriodSeconds=1")
        wait_until(lambda: not self.api("GET", pods)["items"], f"namespace {name} still has pods")

    def _pid(self, machine: str) -> str:
        pid = (CACHE / "run" / machine / "pid").read_text().strip()
        # After the machine has stopped, its pid may belong to a process with the host's files and network.
        variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        assert f"CLUSTER={CACHE}".encode() in variables, f"{machine} is not running"
        return pid

    def _run(
        self, argv: tuple[str, ...], stdin: str = "", check: bool = True, timeout: float = TIMEOUT_SECONDS + 30
    ) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            argv, input=stdin, capture_output=True, text=True, env=self.environment, cwd=CHECKOUT, timeout=timeout
        )
        assert not (check and result.returncode), f"{' '.join(argv[1:])[:500]}: {result.stdout[-2000:]}{result.stderr}"
        return result
