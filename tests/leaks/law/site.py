"""A router with users, two LANs and a container, an uplink and a VPN, on which some checkout's meshnet runs."""

import asyncio
import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from meshnet.core.kernel import cgroups, links
from meshnet.lab.testbed.network import Network
from tests.fake_engine import FakeDocker, container
from tests.leaks.law.specs import ADDITIONS, FILES, HEADER
from tests.leaks.law.world import (
    APP,
    ARRIVING,
    CGROUP,
    CONTAINER,
    HOST,
    HOST_RESOLVER,
    LINKS,
    LOCAL,
    OTHER_RESOLVER,
    PEER,
    SERVICES,
    SITES,
    UPSTREAMS,
    VPN,
    WAN,
)
from tests.leaks.sandboxes import IDLE_COMMAND, open_sandbox
from tests.leaks.sites import SYSCTLS, run
from tests.netns.rigging.commands import as_user
from tests.running import background, output_of, stop_process

TIMEOUT_SECONDS = 240
NAT = """table inet uplink { chain out { type nat hook postrouting priority 100;
    iifname { br-lan, br-app, guest0 } oifname { wan0, wg0 } masquerade; }; }
"""
PRIVATE_FILES = """mount -t tmpfs -o mode=755 none /run
for name in resolv.conf nsswitch.conf; do mount --bind $name /etc/$name; done
echo; exec cat"""
LOADABLE = """import contextlib, sys, meshnet
for path in sys.argv[1:]:
    with contextlib.suppress(meshnet.SpecError):
        meshnet.load(path)
        print(path)
"""


class CommandFailed(Exception):
    pass


class PolicySite:
    @links.shared_handles()
    def __init__(self, stack, checkout):
        self._stack, self._checkout = stack, checkout
        self._folder = stack.enter_context(_folder_with_files())
        (self._folder / "log").touch()
        for cgroup in (CGROUP, *(sender.cgroup for sender in LOCAL if sender.cgroup)):
            os.mkdir(directory := cgroups.directory(self.localise(cgroup)))
            stack.callback(os.rmdir, directory)
        network = stack.enter_context(Network())
        self.host, self.internet = network.add_host(), network.add_host()
        self._clients = {sender: network.add_host() for sender in ARRIVING}
        self._connect_clients(network)
        self._connect_internet(network)
        # One process stands for the container, and holds the mounts that all commands share.
        argv, pipe = ["unshare", "--mount", "sh", "-ec", PRIVATE_FILES], subprocess.PIPE
        holder = background(argv, namespace=self._clients[APP], cwd=self._folder, stdin=pipe, stdout=pipe)
        self._holder = stack.enter_context(holder)
        assert self._holder.stdout.readline()
        docker = FakeDocker(self._folder, stack.enter_context(pytest.MonkeyPatch.context()))
        docker.has(container(CONTAINER, self._holder.pid, mac=APP.mac))

    def namespace_of(self, sender):
        return self._clients.get(sender, self.host)

    def localise(self, text):
        """Give the cgroups in a text this process's names, because cgroups are shared with other test runs."""
        return text.replace(CGROUP, f"meshnet-law-{os.getpid()}.slice")

    def configure(self, commands):
        run(self.host, "sh -e", self.localise("\n".join(commands)))

    def write(self, spec):
        path = self._folder / f"{spec['name']}.yaml"
        path.write_text(self.localise(json.dumps(spec, indent=1)))
        return path

    @property
    def output(self):
        """All that meshnet has printed."""
        return (self._folder / "log").read_text()

    async def meshnet(self, *arguments, check=True, sender=None):
        """Run a command to its end, or ``up`` until it is ready. Return the process."""
        enter = ["nsenter", f"--target={self._holder.pid}", "--mount", "env", f"--chdir={self._checkout}"]
        if sender:
            enter += as_user(sender.uid, gid=sender.gid)
        argv, start = [*enter, _python_of(self._checkout), "-m", "meshnet", *arguments], len(self.output)
        running = background(argv, namespace=self.host, log=self._folder / "log", stop=signal.SIGTERM)
        process = self._stack.enter_context(running)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while process.poll() is None and "ready" not in self.output[start:].splitlines():
                await asyncio.sleep(0.03)
        if check and process.returncode:
            raise CommandFailed(f"{arguments[0]} failed: {self.output[start:][-600:]}")
        return process

    @contextlib.asynccontextmanager
    async def sandboxed(self, sender, flags):
        """Move a local sender into a sandbox of `run`."""
        process = await self.meshnet("run", *flags, *IDLE_COMMAND, sender=sender)
        with open_sandbox(process.pid) as self._clients[sender]:
            yield
        del self._clients[sender]
        await asyncio.to_thread(stop_process, process)

    def _connect_clients(self, network):
        for interface in dict.fromkeys(sender.interface for sender in ARRIVING):
            ends = {one.name: (self._clients[one], one.addresses) for one in ARRIVING if one.interface == interface}
            gateway = LINKS[interface].host(HOST)
            if interface.startswith("br-"):
                network.add_bridge(self.host, interface, gateway, ends)
            else:
                (end,) = ends.values()
                network.connect(interface, (self.host, gateway), end)
                network.route(end[0], via=gateway)
        for sender, client in self._clients.items():
            device = "eth0" if sender.interface.startswith("br-") else sender.interface
            run(client, f"ip link set {device} address {sender.mac}")

    def _connect_internet(self, network):
        for name in (WAN, VPN):
            network.connect(name, (self.host, LINKS[name].host(HOST)), (self.internet, LINKS[name].host(PEER)))
        network.route(self.host, via=LINKS[WAN].host(PEER))
        # `forward` keeps its clients' addresses.
        network.route(self.internet, via=LINKS[WAN].host(HOST))
        bound = [*HOST_RESOLVER.values(), *OTHER_RESOLVER.values(), UPSTREAMS["socks6"].address]
        lines = [f"route add local {cidr} dev lo" for subnet in (*SITES, SERVICES) for cidr in subnet.cidrs]
        lines += [f"address add {address} dev lo" + " nodad" * (":" in address) for address in bound]
        run(self.internet, "ip -batch -", "\n".join(lines))
        run(self.host, "nft -f -", NAT)
        for name, setting in SYSCTLS.items():
            links.write_sysctl(self.host, f"net/{name}", setting)


@functools.cache
def additions_of(checkout):
    """Return the keys of ADDITIONS that a checkout can load."""
    with _folder_with_files() as folder:
        for name, fields in ADDITIONS.items():
            (folder / name).write_text(json.dumps(HEADER | fields))
        argv = [_python_of(checkout), "-c", LOADABLE, *(folder / name for name in ADDITIONS)]
        paths = output_of(argv, cwd=checkout, timeout=TIMEOUT_SECONDS)
    return tuple(Path(path).name for path in paths.splitlines())


@contextlib.contextmanager
def _folder_with_files():
    system = {
        "resolv.conf": [f"nameserver {HOST_RESOLVER[4]}"],
        "nsswitch.conf": ["passwd: files", "group: files", "hosts: dns"],
    }
    with tempfile.TemporaryDirectory(prefix="meshnet-law-") as folder:
        for name, lines in (FILES | system).items():
            Path(folder, name).write_text("\n".join(lines) + "\n")
            Path(folder, name).chmod(0o644 if name in system else 0o600)
        yield Path(folder)


def _python_of(checkout):
    own = checkout / ".venv/bin/python"
    return own if own.exists() else sys.executable
