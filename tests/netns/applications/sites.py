"""A pod with real servers, and the proxy in front of them."""

import json
import tempfile
from contextlib import ExitStack
from pathlib import Path

from click.testing import CliRunner

import meshnet
from meshnet.cli.commands.envoy import envoy
from meshnet.lab.testbed.installed import envoy_binary
from tests.netns.rigging.commands import MESHNET, as_user
from tests.netns.rigging.pods import CLIENT, POD, REMOTE
from tests.running import background, output_of
from tests.waiting import wait_until


def bracketed(host):
    return f"[{host}]" if ":" in host else host


class Site(ExitStack):
    """A pod with its servers. ``host`` is where clients connect: the pod, or a balancer in the client's namespace."""

    def __init__(self, pod, family):
        super().__init__()
        self.pod = pod
        self.family = family
        self.host = POD[family]
        self.processes = {}
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.folder.chmod(0o777)
        output_of(["ip", "link", "set", "lo", "up"], namespace=pod.client)

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def start(self, argv, *ports, namespace=None, stack=None):
        """Start a server, wait until it listens, and return its log. ``processes`` has it under its first port."""
        namespace = namespace or self.pod.pod
        log = self.folder / f"{ports[0]}-{namespace.ref.text}.log"
        process = (stack or self).enter_context(background(argv, namespace=namespace, log=log, cwd=self.folder))
        self.processes[ports[0]] = process

        def listens():
            sockets = output_of(["ss", "-Hltn"], namespace=namespace)
            return all(f":{port} " in sockets for port in ports)

        wait_until(listens, process=process, explain=log.read_text)
        return log

    def ask(self, *argv, **options):
        return output_of(argv, namespace=self.pod.client, **options).strip()

    def start_nginx(self, server, port, **options):
        paths = "".join(
            f"{kind}_temp_path {self.folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        process = f"daemon off; master_process off; pid {port}.pid; events {{ worker_connections 4096; }}"
        config = self.write(f"{port}.conf", f"{process} http {{ access_log off; {paths} {server} }}")
        return self.start(["nginx", "-p", self.folder, "-e", "stderr", "-c", config], port, **options)

    def intercept(self, proxy, way, ports, *flags, **inbound):
        """``proxy`` is "embedded", "envoy", or "envoy" and the flag that declares ``ports``."""
        inbound["refuseClosedPorts"] = True
        if way != "connection":
            inbound |= {"clientAddress": way, "trustedPeers": [REMOTE[self.family]]}
            self._start_balancer(ports, "send-proxy-v2" if way == "proxy-protocol" else "")
        families = [f"ipv{self.family}"]
        document = {"apiVersion": "meshnet/v1", "kind": "Interception", "families": families, "inbound": inbound}
        spec = self.write("spec.json", json.dumps(document))
        meshnet.apply(spec, netns=self.pod.name)
        if proxy == "embedded":
            self.start([*MESHNET, "sidecar", spec], 15006)
            return
        declared = [f"{flag}={port}" for flag in proxy.split()[1:] for port in ports]
        config = CliRunner().invoke(envoy, [spec, *declared, *flags], catch_exceptions=False).stdout
        user = as_user(1337, "--inh-caps=+net_admin", "--ambient-caps=+net_admin")
        self.start(
            [*user, envoy_binary(), "--disable-hot-restart", "--concurrency", "1", "--config-yaml", config], 15006
        )

    def _start_balancer(self, ports, header):
        source, front, back = (addresses[self.family] for addresses in (REMOTE, CLIENT, POD))
        self.ask("ip", "address", "add", source, "dev", "lo")
        lines = ["global", "maxconn 100", "nbthread 1", "defaults", "mode tcp", f"source {source}:0"]
        for port in ports:
            lines += [f"listen p{port}", f"bind {front}:{port}", f"server pod {back}:{port} {header}"]
        config = self.write("haproxy.cfg", "\n".join([*lines, ""]))
        self.start(["haproxy", "-db", "-f", config], *ports, namespace=self.pod.client)
        self.host = front
