"""Drives containerd through the Container Runtime Interface as kubelet does, using curl as the gRPC client."""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cni.machine import Machine

CONFIGURATION = """\
version = 2
root = "{directory}/root-of-containerd"
state = "/run/containerd"
[grpc]
  address = "/run/containerd.sock"
[plugins."io.containerd.internal.v1.opt"]
  path = "{directory}/opt"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  disable_apparmor = true
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{directory}/bin"
    conf_dir = "{directory}/net.d"
"""
CTR = ("ctr", "--address", "/run/containerd.sock")


class Containerd:
    """Starts containerd on a running Machine."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        directory = machine.directory
        (directory / "config.toml").write_text(CONFIGURATION.format(directory=directory))
        _write_image(directory / "root", directory / "pause.tar")
        machine.run("mkdir", "-p", "/var/lib/cni")
        machine.run("mount", "-t", "tmpfs", "none", "/var/lib/cni")
        machine.start("containerd", "--config", f"{directory}/config.toml", log=directory / "daemon.log")
        machine.run("timeout", "30", "sh", "-c", f"until {' '.join(CTR)} version >/dev/null 2>&1; do sleep 0.1; done")
        machine.run(*CTR, "--namespace", "k8s.io", "images", "import", f"{directory}/pause.tar")

    def run_pod(self, namespace: str, name: str, uid: str) -> str:
        """Start a pod without containers and return its id."""
        metadata = _field(1, name.encode()) + _field(2, uid.encode()) + _field(3, namespace.encode())
        config = _field(1, metadata) + _field(2, name.encode()) + _field(8, b"")
        reply = self._call("RunPodSandbox", _field(1, config))
        return reply[2:].decode()  # skip the tag and length of the only field

    def remove_pod(self, container: str) -> None:
        for method in ("StopPodSandbox", "RemovePodSandbox"):
            self._call(method, _field(1, container.encode()))

    def _call(self, method: str, message: bytes) -> bytes:
        request, reply = self._machine.directory / "request", self._machine.directory / "answer"
        request.write_bytes(b"\0" + len(message).to_bytes(4, "big") + message)
        headers = ("--header", "Content-Type: application/grpc", "--header", "TE: trailers", "--dump-header", "-")
        socket = ("--silent", "--http2-prior-knowledge", "--unix-socket", "/run/containerd.sock")
        url = f"http://localhost/runtime.v1.RuntimeService/{method}"
        data = ("--data-binary", f"@{request}", "--output", str(reply))
        response_headers = self._machine.run("curl", *socket, *headers, *data, url)
        assert "grpc-status: 0" in response_headers, response_headers
        return reply.read_bytes()[5:]


def _field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited Protocol Buffers field."""
    length, size = bytearray(), len(content)
    while size > 127:
        length.append(size & 127 | 128)
        size >>= 7
    return bytes([number << 3 | 2, *length, size]) + content


def _write_image(root: Path, path: Path) -> None:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        archive.add(root, arcname=".")
    digest = hashlib.sha256(layer.getvalue()).hexdigest()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/bin/sleep", "600"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]
    files = {
        "layer.tar": layer.getvalue(),
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
