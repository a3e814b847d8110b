"""Run meshnet's commands in a subprocess, as a user would, and collect their output and exit code."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.running import run_command

ROOT = Path(__file__).resolve().parents[3]
MESHNET = (sys.executable, "-m", "meshnet")
MESHNET_INIT = (
    sys.executable,
    "-I",
    "-c",
    f"import sys; sys.path.insert(0, {str(ROOT)!r}); from meshnet.init.main import run; run()",
)

_EXPOSE_CHECKOUT = """
checkout=$1 parent=$2
shift 2
mount --bind "$checkout" /mnt && mount -t tmpfs -o mode=755 tmpfs "$parent" && mkdir -p "$checkout" &&
mount --move /mnt "$checkout" && cd "$checkout" && exec "$@"
"""
"""Mount a world-readable tmpfs over an inaccessible parent directory, and expose only the checkout inside it."""


def as_user(uid: int, *options: str, gid: int | None = None) -> tuple[str, ...]:
    """Return a command prefix that switches to another user, who can read the checkout even if it is under /root."""
    setpriv = ("setpriv", f"--reuid={uid}", f"--regid={uid if gid is None else gid}", "--clear-groups", *options)
    inaccessible = [str(directory) for directory in ROOT.parents if not directory.stat().st_mode & 0o001]
    if not inaccessible:
        return setpriv
    return ("unshare", "--mount", "sh", "-c", _EXPOSE_CHECKOUT, "sh", str(ROOT), inaccessible[-1], *setpriv)


_HIDE_IPTABLES = """\
PATH="$PATH:/usr/sbin:/sbin"
for program in xtables-nft-multi xtables-legacy-multi; do mount --bind /dev/null "$(command -v $program)" || exit; done
exec "$@"
"""
WITHOUT_IPTABLES = ("unshare", "--mount", "sh", "-c", _HIDE_IPTABLES, "sh")
"""A command prefix that hides iptables, as on a node that has only nftables."""


class CliResult:
    """The exit code and output of a command. Fails the test if the command printed a traceback."""

    def __init__(self, process: subprocess.CompletedProcess[str]) -> None:
        self.code, self.out, self.err = process.returncode, process.stdout, process.stderr
        assert "Traceback" not in self.err, self.err

    @property
    def data(self) -> Any:
        """The output, parsed as JSON."""
        return json.loads(self.out)

    @property
    def err_lines(self) -> list[str]:
        return self.err.splitlines()


def meshnet(
    *arguments: str, text: str = "", prefix: tuple[str, ...] = (), env: dict[str, str] | None = None
) -> CliResult:
    """Run ``python -m meshnet`` with ``text`` on stdin. ``prefix`` is a wrapper command, such as ``as_user(...)``."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **(env or {})}
    return _run((*prefix, *MESHNET, *arguments), environment, text)


def meshnet_init(*arguments: str, prefix: tuple[str, ...] = (), env: dict[str, str] | None = None) -> CliResult:
    """Run ``meshnet-init`` as its launcher does, with only PATH and ``env`` in the environment."""
    return _run((*prefix, *MESHNET_INIT, *arguments), {"PATH": os.environ["PATH"], **(env or {})})


def init_container(netns: str, *arguments: str, env: dict[str, str] | None = None) -> CliResult:
    """Run ``meshnet-init`` as Istio does: with two capabilities and a read-only /proc/sys."""
    script = 'mount --bind -o ro /proc/sys /proc/sys && exec setpriv --bounding-set -all,+net_admin,+net_raw "$@"'
    return meshnet_init(*arguments, prefix=("ip", "netns", "exec", netns, "sh", "-c", script, "sh"), env=env)


def _run(argv: tuple[str, ...], environment: dict[str, str], text: str = "") -> CliResult:
    return CliResult(run_command(argv, input=text, cwd=ROOT, env=environment))
