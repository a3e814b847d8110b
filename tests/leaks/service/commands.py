"""One of the long-running commands of some checkout, with its files, its output and its processes."""

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from meshnet.core.model.own_proxy import PROXY_ID
from tests.leaks.sandboxes import IDLE_COMMAND
from tests.leaks.service import world
from tests.running import background

SUPERVISED = ("up", "watch", "unit")
SERVICES = (*SUPERVISED, "unwrap", "sidecar")
COMMANDS = (*SERVICES, "run")
FOLDER, DISK = Path("/run/specs"), Path("/run/disk")
SPEC, LOG, PIPE = FOLDER / "site.yaml", DISK / "log", Path("/run/output")
LOCKS = Path("/run/meshnet/locks")
UNWRAP = [
    "unwrap",
    *(f"--listen={one}" for one in world.UNWRAP_LISTEN),
    *(f"--to={one}" for one in world.LOOPBACK.values()),
    *(f"--trust={one}" for one in world.CLIENT.values()),
]
ARGUMENTS = {
    "up": [["up", SPEC]],
    "watch": [["watch", "--dir", FOLDER, "--wait"]],
    "unit": [["systemd", "--run", SPEC, "--watch"]],
    "unwrap": [UNWRAP, [*UNWRAP, "--udp"]],
    "sidecar": [["sidecar", SPEC, "--drain-timeout=1"]],
    "run": [["run", "--udp", "--policy", FOLDER / "run.policy"]],
}
UNIT_RELOADS = {
    "watch": ["watch", "--dir", FOLDER, "--once"],
    "unit": ["apply", SPEC],
    "sidecar": ["apply", SPEC, "--reset-connections"],
}
PATHS = dict.fromkeys(SUPERVISED, tuple(world.PATHS.values())) | {
    "unwrap": (world.PATHS["untouched"], *world.UNWRAP_PATHS),
    "sidecar": world.KERNEL_PATHS + world.PROXY_PATHS,
    "run": (
        world.PATHS["relayed"]._replace(lookup=""),
        *(world.PATHS[name] for name in ("rejected", "named", "listed")),
        world.PATHS["denied"]._replace(lookup=world.SYNTHETIC),  # run refuses the connection, not the lookup
    ),
}


class Command:
    def __init__(self, stack, router, name, backend, checkout):
        self.name, self.backend, self.processes, self.output, self.has_log = name, backend, [], "", False
        self.policy = world.Policy(has_failover=True)
        self._stack, self._watchers = stack, []
        self._options = {"namespace": router, "env": os.environ | {"PYTHONPATH": str(checkout)}}
        os.mkfifo(PIPE)
        self._pipe = os.open(PIPE, os.O_RDWR | os.O_NONBLOCK)
        asyncio.get_running_loop().add_reader(self._pipe, self._read)
        argv = [sys.executable, "-P", Path(__file__).with_name("ask.py")]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._asker = stack.enter_context(background(argv, **pipes, **self._options))

    async def prepare(self):
        """Find out what the checkout can do. A sidecar leaves its rules to `apply` and `watch`."""
        self.write_list()
        self.write_spec()
        self.policy.has_failover = (await self.ask("compile", SPEC))[0] == 0
        self.has_log = "--log" in (await self.ask(ARGUMENTS[self.name][0][0], "--help"))[1]
        self.write_spec()
        if self.name == "sidecar":
            _, text = await self.ask("apply", SPEC, "--backend", self.backend, "-o", "json")
            self.output += "".join(f"{warning}\n" for warning in json.loads(text)["warnings"])
            self._watchers.append(self._launch(["watch"]))

    def start(self):
        options = ["--log", LOG] * self.has_log
        if self.name == "run":
            options += IDLE_COMMAND
        elif self.name != "sidecar":
            options += ["--backend", self.backend]
        self.processes = [self._launch(arguments + options) for arguments in ARGUMENTS[self.name]]

    def send_signal(self, number):
        for process in self.processes:
            process.send_signal(number)

    async def ask(self, *arguments):
        """Run another command beside it, and return the exit code and stdout. ``last_stderr`` has the rest."""
        print(json.dumps(arguments, default=str), file=self._asker.stdin, flush=True)
        code, output, self.last_stderr = json.loads(await asyncio.to_thread(self._asker.stdout.readline))
        return code, output

    def write_spec(self, **fields):
        spec = self.policy.sidecar_spec() if self.name == "sidecar" else self.policy.supervised_spec()
        _replace(SPEC, json.dumps(spec | fields))

    def write_list(self):
        _replace(FOLDER / "list.txt", self.policy.domain_list())
        _replace(FOLDER / "run.policy", self.policy.sandbox_policy())

    def children(self):
        return [int(pid) for one in self.processes for pid in _proc(one.pid, f"task/{one.pid}/children").split()]

    def lock_users(self):
        """Return the children that hold the namespace's lock, or wait for it."""
        users = []
        for pid in self.children():
            with contextlib.suppress(OSError):
                if any(fd.readlink().parent == LOCKS for fd in Path(f"/proc/{pid}/fd").iterdir()):
                    users.append(pid)
        return users

    def workers(self):
        """Return the carrier of each worker by its pid."""
        uids = {pid: _status(pid, "Uid") for pid in self.children()}
        other = "proxy" if self.name == "sidecar" else "unwrap"
        return {pid: "proxy" if uid == PROXY_ID else other for pid, uid in uids.items() if uid}

    def is_stopped(self, pid):
        return _proc(pid, "stat").rpartition(") ")[2].startswith("T")

    def resources(self):
        """Return the KiB of anonymous memory of all its processes, and the number of files that supervisors have."""
        pids = [one.pid for one in self.processes]
        files = sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)
        return sum(_status(pid, "RssAnon") for pid in (*pids, *self.workers())), files

    @contextlib.contextmanager
    def delayed_repair(self):
        for process in self._watchers or self.processes:
            process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            for process in self._watchers or self.processes:
                process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def blocked_output(self):
        asyncio.get_running_loop().remove_reader(self._pipe)
        _fill(self._pipe)
        yield
        asyncio.get_running_loop().add_reader(self._pipe, self._read)

    @contextlib.contextmanager
    def closed_output(self):
        asyncio.get_running_loop().remove_reader(self._pipe)
        os.close(self._pipe)
        yield
        self._pipe = os.open(PIPE, os.O_RDWR | os.O_NONBLOCK)
        asyncio.get_running_loop().add_reader(self._pipe, self._read)

    @contextlib.contextmanager
    def full_disk(self):
        with (DISK / "filler").open("wb") as filler:
            _fill(filler.fileno())
        yield
        (DISK / "filler").unlink()

    def _launch(self, arguments):
        argv = [sys.executable, "-P", "-m", "meshnet", *arguments]
        return self._stack.enter_context(background(argv, log=PIPE, **self._options))

    def _read(self):
        self.output += os.read(self._pipe, 1 << 16).replace(b"\0", b"").decode(errors="replace")


def _fill(fd):
    for size in (4096, 1):
        with contextlib.suppress(OSError):
            while os.write(fd, bytes(size)):
                pass


def _replace(path, text):
    Path("/run/new").write_text(text)
    Path("/run/new").replace(path)


def _proc(pid, name):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/{name}").read_text()
    return ""


def _status(pid, field):
    match = re.search(rf"^{field}:\s+(\d+)", _proc(pid, "status"), re.MULTILINE)
    return int(match[1]) if match else 0
