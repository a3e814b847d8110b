#!/usr/bin/env python3
"""Run a real Kubernetes node in isolated namespaces, to try the CNI plugin by hand.

    cluster_node.py run              build the node if needed, and run it until Ctrl-C
    cluster_node.py load NAME...     build this checkout's image, and load it into the running node under these names
    cluster_node.py exec COMMAND...  run a command in the running node, such as: kubectl get pods -A

The node is Kubernetes 1.20 with containerd 1.6. It can't pull images.
"""

from __future__ import annotations

import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from cluster_build import CACHE, FILES, NODE, archive_path, build, build_images, print_progress

STATE = ("var/lib/etcd", "var/lib/containerd", "var/lib/kubelet", "var/lib/cni", "var/log")
PID_FILE = CACHE / "node.pid"
START_SECONDS = 180


class ApiRequestError(Exception):
    """An error response from the API server, with its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status} {message}")
        self.status = status


class Node:
    """A context manager that starts an empty node. The node also stops if this process dies."""

    def __enter__(self) -> Node:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that __exit__ stops the node
        for name in STATE:
            shutil.rmtree(NODE / name, ignore_errors=True)
        for directory in ("etc/cni/net.d", "opt/cni/bin"):
            shutil.rmtree(NODE / directory, ignore_errors=True)
        (NODE / "etc/cni/net.d").mkdir()
        shutil.copy(FILES / "10-net.conflist", NODE / "etc/cni/net.d")
        shutil.copytree(NODE / "usr/lib/cni", NODE / "opt/cni/bin")
        argv = ["setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--net", "--pid", "--uts", "--ipc", "--fork"]
        argv += ["--kill-child", "--propagation", "private", "bash", str(FILES / "boot.sh"), str(NODE)]
        with (CACHE / "node.log").open("w") as log:
            self._process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            self._wait()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        PID_FILE.unlink(missing_ok=True)
        deadline = time.monotonic() + 20
        for group in Path("/sys/fs/cgroup").glob("*/k8snode"):
            remove = ("find", group, "-type", "d", "-delete")
            # A control group stays busy until its last process has ended.
            while subprocess.run(remove, capture_output=True, check=False).returncode and time.monotonic() < deadline:
                time.sleep(0.2)

    def _wait(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            if self._process.poll() is not None:
                break
            children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()
            if children:
                PID_FILE.write_text(children[0])
                if " Ready" in run_inside("kubectl", "get", "nodes", check=False):
                    return
            time.sleep(0.5)
        sys.exit(f"cluster: the node didn't start: see {CACHE}/node.log and {NODE}/var/log/services")

    def file(self, path: str) -> Path:
        """Return the host path of a file on the node."""
        return Path(f"/proc/{PID_FILE.read_text()}/root{path}")

    def api(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Send an API request as an administrator. Raises ApiRequestError on an error status."""
        connection = http.client.HTTPConnection("localhost", timeout=60)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(60)
        connection.sock.connect(str(self.file("/run/api.sock")))
        try:
            headers = {"Content-Type": "application/json"}
            connection.request(method, path, json.dumps(body) if body is not None else None, headers)
            response = connection.getresponse()
            reply: dict[str, Any] = json.loads(response.read())
        finally:
            connection.close()
        if response.status >= 300:
            raise ApiRequestError(response.status, str(reply.get("message")))
        return reply


def load(image: str) -> None:
    """Import an image from ``build_images`` into the running node."""
    with archive_path(image).open("rb") as archive:
        import_command = node_command("ctr", "-n", "k8s.io", "images", "import", "-")
        subprocess.run(import_command, stdin=archive, stdout=subprocess.DEVNULL, check=True)


def node_command(*argv: str) -> tuple[str, ...]:
    """Return a command line that runs ``argv`` on the node."""
    if not PID_FILE.exists():
        sys.exit("cluster: no node is running; start one with: tests/systems/cluster_node.py run")
    enter = ("nsenter", "-t", PID_FILE.read_text(), "-m", "-n", "-p", "-u", "-i", "-r", "-w")
    path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    return (*enter, "env", "-i", path, "HOME=/root", *argv)


def run_inside(*argv: str, text: str = "", check: bool = True) -> str:
    """Run a command on the node and return its output. With ``check``, raises CalledProcessError on failure."""
    result = subprocess.run(node_command(*argv), input=text, capture_output=True, text=True, check=False)
    if check and result.returncode:
        raise subprocess.CalledProcessError(result.returncode, argv, result.stdout, result.stderr)
    return result.stdout


def main() -> None:
    match sys.argv[1:]:
        case ["run"]:
            build()
            with Node():
                print_progress("running; in another terminal: tests/systems/cluster_node.py exec kubectl get pods -A")
                signal.pause()
        case ["load", *images] if images:
            build_images(*images)
            for image in ("localhost/pause:1", *images):
                load(image)
        case ["exec", *argv] if argv:
            command = node_command(*argv)
            os.execvp(command[0], command)
        case _:
            sys.exit(str(__doc__))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
