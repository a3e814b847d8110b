"""Runs ``meshnet run`` as an ordinary user in a namespace with servers, under host names that only a test knows."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path
from typing import TYPE_CHECKING

import click

from meshnet.kernel import links

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterator

    from meshnet.kernel.netns import Namespace

ROOT = Path(__file__).resolve().parents[2]
USER = 4711
PYTHON = "/usr/bin/python3"
"""That of the checkout may be in a folder that ordinary users can't enter."""

HOSTS = """
127.0.0.1 localhost local.test
10.99.0.1 shop.test www.shop.test other.test
fd00:99::1 six.test
10.99.0.2 far.test
"""


@contextlib.contextmanager
def installed() -> Iterator[Path]:
    """A copy of the package that any user can read."""
    with tempfile.TemporaryDirectory(prefix="meshnet-run-", dir="/var/tmp") as name:
        folder = Path(name)
        folder.chmod(0o755)
        shutil.copytree(ROOT / "meshnet", folder / "meshnet")
        shutil.copytree(Path(click.__file__).parent, folder / "click")
        (folder / "hosts").write_text(HOSTS)
        home = folder / "home"
        home.mkdir()
        os.chown(home, USER, USER)
        yield folder


class Outside:
    """The namespace that a sandbox is started in, with servers."""

    def __init__(self, namespace: Namespace, folder: Path) -> None:
        self.namespace, self.folder = namespace, folder
        self.home = folder / "home"
        self.mounts = {"hosts": "/etc/hosts"}
        self.program: tuple[str, ...] = (PYTHON, "-m", "meshnet")
        links.disable_ipv6_autoconf(namespace)
        links.set_up(namespace, "lo")
        links.add_address(namespace, "lo", "10.99.0.1/32")
        links.add_address(namespace, "lo", "10.99.0.2/32")
        links.add_address(namespace, "lo", "fd00:99::1/128")

    def start(self, *arguments: str, user: int = USER, **more: object) -> subprocess.Popen[str]:
        """Start ``program`` as a user, with test names in /etc/hosts and other ``mounts`` from the folder."""
        identity = f"--reuid {user} --regid {user} --clear-groups" if user else ""
        mounts = "".join(f"mount --bind {self.folder}/{name} {path} && " for name, path in self.mounts.items())
        line = f'{mounts}exec setpriv {identity} "$@"'
        variables = {
            "PATH": "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin",
            "HOME": str(self.home),
            "PYTHONPATH": str(self.folder),
            "LC_ALL": "C.UTF-8",
        }
        words = ["unshare", "-m", "sh", "-c", line, "sh", *self.program, *arguments]
        with self.namespace.entered():
            streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **more}
            return subprocess.Popen(words, env=variables, cwd=self.home, text=True, **streams)

    def run(self, *arguments: str, user: int = USER, **options: object) -> subprocess.CompletedProcess[str]:
        with self.start(*arguments, user=user, **options) as process:
            try:
                out, err = process.communicate(timeout=60)
            finally:
                process.kill()
        return subprocess.CompletedProcess(arguments, process.returncode, out, err)

    @contextlib.contextmanager
    def serving(self, listener: socket.socket, serve: Callable[[socket.socket], None]) -> Iterator[None]:
        """Serve each connection with a function, in threads that end with the test process."""

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    accepted, _ = listener.accept()
                    threading.Thread(target=serve, args=(accepted,), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        try:
            yield
        finally:
            listener.close()
