"""Run one installation of meshnet as a user would. The recorder passes a release, and the tests pass today's code."""

import contextlib
import json
import os
import shlex
import shutil
import subprocess
from functools import cached_property
from pathlib import Path

HERE = Path(__file__).parent
RELEASES = sorted(HERE.glob("releases/*"))
TOOLS = ["ip", "nsenter", "nft", "iptables-nft", "iptables-legacy", "curl"]
CLIENT, POD = "10.77.0.1", "10.77.0.2"


class NotInRelease(Exception):
    pass


class Bench:
    def __init__(self, python, folder, new_namespace=None):
        self.python = python
        self.folder = folder
        self.new_namespace = new_namespace
        self.environment = {**os.environ, "PATH": f"{python.parent}:{os.environ['PATH']}:/usr/sbin:/sbin"}
        self.environment.pop("KUBERNETES_SERVICE_HOST", None)
        shutil.copytree(HERE / "inputs", folder, dirs_exist_ok=True)

    def _arguments(self, line, inside, environment):
        argv = shlex.split(line)
        if argv[0] == "python":
            argv[0] = str(self.python)
        enter = ["nsenter", f"--net=/run/netns/{inside}"] if inside else []
        return {"args": enter + argv, "cwd": self.folder, "env": self.environment | environment, "text": True}

    def run(self, line, stdin="", inside=None, **environment):
        result = subprocess.run(
            **self._arguments(line, inside, environment), input=stdin, capture_output=True, timeout=300
        )
        if any(
            text in result.stderr for text in ("Error: No such ", "meshnet: unknown option", "meshnet: unknown command")
        ):
            raise NotInRelease(result.stderr)
        return result

    def output(self, line, stdin="", inside=None, **environment):
        result = self.run(line, stdin, inside, **environment)
        assert result.returncode == 0, f"{line}\n{result.stdout}{result.stderr}"
        return result.stdout

    @contextlib.contextmanager
    def background(self, line, inside=None, **environment):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(**self._arguments(line, inside, environment), **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextlib.contextmanager
    def web_server(self, inside, address):
        code = (
            "import http.server as h, socketserver as s;"
            f"w = s.TCPServer(('{address}', 80), h.SimpleHTTPRequestHandler); print(flush=True); w.serve_forever()"
        )
        with self.background(f'python -c "{code}"', inside) as server:
            assert server.stdout.readline(), server.stderr.read()
            yield

    def fetch(self, address, inside):
        return self.run(f"curl -sf --noproxy * -m 60 http://{address}/policy", inside=inside)

    @cached_property
    def client(self):
        return self.new_namespace()

    @cached_property
    def pod(self):
        pod = self.new_namespace()
        self.output(f"ip -n {pod} link add eth0 type veth peer name eth0 netns {self.client}")
        for name, host in ((self.client, 1), (pod, 2)):
            batch = f"link set eth0 up\naddr add 10.77.0.{host}/24 dev eth0\naddr add fd77::{host}/64 dev eth0 nodad\n"
            self.output(f"ip -n {name} -batch -", batch)
        self.output(f"ip -n {pod} -batch -", f"route add default via {CLIENT}\nroute add ::/0 via fd77::1\n")
        return pod

    @cached_property
    def node(self):
        """The options that point `meshnet cni` at a node's directories inside the bench."""
        for name in ("bin", "net.d"):
            (self.folder / name).mkdir()
        shutil.copy(self.python.with_name("meshnet-cni"), self.folder / "bin")
        (self.folder / "bin/ptp").touch()
        shutil.copy(self.folder / "10-mesh.conflist", self.folder / "net.d")
        return f"--binaries {self.folder}/bin --networks {self.folder}/net.d"

    def write_entry(self, **keys):
        entry = {"interception": {}, "stateDir": f"{self.folder}/state", "logFile": f"{self.folder}/cni.log", **keys}
        (self.folder / "entry.json").write_text(json.dumps(entry))
        return entry

    def plugin(self, verb, entry):
        netns = f"/run/netns/{self.pod}"
        previous = {
            "cniVersion": "1.0.0",
            "interfaces": [{"name": "eth0", "sandbox": netns}],
            "ips": [{"address": f"{POD}/24", "interface": 0}],
        }
        config = {"cniVersion": "1.0.0", "name": "mesh", "type": "meshnet-cni", "prevResult": previous, **entry}
        variables = {"CNI_CONTAINERID": "c1", "CNI_IFNAME": "eth0", "CNI_NETNS": netns, "CNI_PATH": str(self.folder)}
        return self.run("meshnet-cni", json.dumps(config), CNI_COMMAND=verb, **variables)
