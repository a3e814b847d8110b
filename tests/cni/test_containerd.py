"""containerd's CNI library as a client, driven by ``ctr``. It calls DEL after the container's namespace is gone."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import pytest

from tests.cni.machine import EXTERNAL_ADDRESS, Machine, chain

pytestmark = pytest.mark.needs("containerd", "curl")

if TYPE_CHECKING:
    from pathlib import Path

CONFIGURATION = """\
version = 2
root = "{directory}/root-of-containerd"
state = "{directory}/state-of-containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
  address = "{directory}/socket"
[plugins."io.containerd.internal.v1.opt"]
  path = "{directory}/opt"
"""
CNI_DIRECTORIES = {"net.d": "/etc/cni/net.d", "bin": "/opt/cni/bin"}
"""The directories that ``ctr`` uses. They cannot be configured."""


@pytest.mark.slow
def test_container_traffic_is_intercepted(tmp_path: Path, state_settings: dict[str, str]) -> None:
    directory = tmp_path / "containerd"
    machine = Machine(directory)
    machine.network("mesh", chain("bridge", tmp_path, state_settings))
    (directory / "config.toml").write_text(CONFIGURATION.format(directory=directory))
    container = f"one-{time.time_ns()}"
    with machine:
        for source, target in CNI_DIRECTORIES.items():
            # Don't mount over all of /opt or /etc/cni: that could hide the checkout and its virtual environment.
            machine.run("mkdir", "-p", target)
            machine.run("mount", "--bind", f"{directory}/{source}", target)
        machine.start("containerd", "--config", f"{directory}/config.toml", log=directory / "daemon.log")
        ctr = ("ctr", "-a", f"{directory}/socket")
        machine.run("timeout", "30", "sh", "-c", f"until {' '.join(ctr)} version >/dev/null 2>&1; do sleep 0.1; done")
        server_script = "((echo captured; sleep 2) | nc -l -p 15001 > /tmp/received) & sleep 1"
        client_script = (
            f"echo from-inside > /tmp/request; nc -w 3 {EXTERNAL_ADDRESS} 80 < /tmp/request > /tmp/reply; wait"
        )
        options = ("--rm", "--cni", "--runc-binary", "runc", "--env", "PATH=/bin", "--rootfs", f"{directory}/root")
        command = ("/bin/sh", "-c", f"{server_script}; {client_script}")
        machine.run(*ctr, "run", *options, container, *command)
    # Files, because output that a container prints just before it exits may not reach ctr's stdout.
    assert (directory / "root/tmp/reply").read_text() == "captured\n"
    assert (directory / "root/tmp/received").read_text() == "from-inside\n"
    assert f"ADD mesh: default-{container}: intercepted" in (tmp_path / "log").read_text()
    assert not list((tmp_path / "state" / "mesh").iterdir())
