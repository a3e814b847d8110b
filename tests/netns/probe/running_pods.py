"""Pods with a real proxy and real requests, set up in each way that meshnet offers."""

import contextlib
import json
import selectors
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import yaml
from click.testing import CliRunner

import meshnet
from meshnet.cli.commands.envoy import envoy
from meshnet.core.kernel import links, netns
from meshnet.core.model.flow import Flow
from meshnet.lab.testbed.certificate import certificate
from meshnet.lab.testbed.installed import envoy_binary
from meshnet.probe.traffic.client import open_as_sender
from tests.cni.runner import call
from tests.netns.probe import protocols
from tests.netns.probe.protocols import CLIENT_MSS, PROTOCOLS
from tests.netns.rigging.commands import MESHNET, as_user, meshnet_init
from tests.netns.rigging.istio_mesh import DNSMASQ, resolves
from tests.netns.rigging.pods import CLIENT, ELSEWHERE, INET, PASSTHROUGH, POD, REMOTE, RESOLVER
from tests.netns.rigging.shell import run
from tests.running import background
from tests.waiting import wait_until

INIT_BACKENDS = {
    "iptables-nft": "--force-iptables-binary=nft",
    "iptables-legacy": "--force-iptables-binary=legacy",
    "nftables": "--native-nftables",
}
HARMLESS_FLAGS = {
    "-b": ["8080", "80,8080,9090"],
    "-d": ["15090,15021,15020", "22"],
    "-i": ["198.51.100.0/24,2001:db8:2::/64", "0.0.0.0/0,::/0"],
    "-x": ["10.5.0.0/16", "169.254.169.254/32,fd00:5::/64"],
    "-q": ["5432"],
    "-o": ["25", "3306,9090"],
    "-u": ["1337,1400"],
    "-g": ["1337,1401"],
    "-k": ["vm0"],
    "-c": ["net1"],
    "-e": ["15009"],
    "-t": ["1234"],
    "-r": ["140"],
    "--drop-invalid": ["true"],
    "--istio-outbound-owner-groups-exclude": ["2000"],
}
"""Flags of istio-iptables, with values that leave the pod's requests intercepted."""

PLAIN_PROXY = Path(__file__).with_name("plain_proxy.py")
DNS_SERVER = (*DNSMASQ, "--log-facility=-", "--bind-interfaces", "--cache-size=0")
APP_PORT = 8080
SERVER_PORT = 443
TCP = socket.SOCK_STREAM
UDP = socket.SOCK_DGRAM
CLIENT_TTL = 33  # like CLIENT_MSS, for UDP
SET_TTL = {4: (socket.SOL_IP, socket.IP_TTL), 6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}
RECEIVE_TTL = {4: (socket.SOL_IP, 12), 6: (socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT)}


@dataclass(frozen=True)
class Setup:
    installer: str = "apply"
    proxy: str = "embedded"
    backend: str = "iptables-nft"
    profile: str = "meshnet"
    mode: str = "tproxy"
    families: tuple = (4, 6)
    keeps_source: bool = True
    has_dns: bool = False
    has_udp: bool = False
    flags: tuple = ()
    protocol: str = "plain"

    @classmethod
    def draw(cls, rng, installer, mode):
        profile = rng.choice(["meshnet", "meshnet", "istio"])
        is_istio = profile == "istio"
        proxy = rng.choice(["envoy", "plain"] if is_istio else ["envoy", "plain", "embedded", "embedded"])
        flags = [f"{flag}={rng.choice(values)}" for flag, values in HARMLESS_FLAGS.items() if rng.random() < 0.3]
        backends = ["iptables-nft", "iptables-legacy"] + ([] if is_istio else ["nftables"])
        return cls(
            installer,
            proxy,
            rng.choice(backends),
            profile,
            mode,
            families=rng.choice([(4,), (4, 6)] + ([] if installer == "init" else [(6,)])),
            keeps_source=mode == "tproxy" or (not is_istio and rng.random() < 0.5),
            has_dns=rng.random() < 0.4,
            has_udp=proxy == "embedded" and installer != "init" and rng.random() < 0.6,
            flags=tuple(flags) if installer == "init" else (),
            protocol=rng.choice(PROTOCOLS),
        )

    def fields(self):
        inbound = {"mode": self.mode, "originalSource": self.keeps_source}
        fields = {"profile": self.profile, "families": [f"ipv{family}" for family in self.families], "inbound": inbound}
        if self.has_dns:
            fields["dns"] = {"capture": "all"}
        if self.has_udp:
            inbound |= {"udpPort": 15007, "udpPorts": [APP_PORT]}
            fields["outbound"] = {"udpPort": 15001, "excludePorts": [53]} if not self.has_dns else {"udpPort": 15001}
        return fields

    def init_arguments(self):
        arguments = ["-p", "15001", "-z", "15006", "-u", "1337", "-m", self.mode.upper(), "-i", "*", "-b", "*"]
        arguments += ["--profile", self.profile, INIT_BACKENDS[self.backend]]
        if 6 in self.families:
            arguments.append("--dual-stack")
        if self.keeps_source and self.mode == "redirect":
            arguments.append("--original-source")
        if self.has_dns:
            arguments += ["--redirect-dns", "--capture-all-dns"]
        return [*arguments, *self.flags]


class RunningPod(contextlib.ExitStack):
    """``served`` counts what the application and the remote server have received."""

    def __init__(self, pod, setup, folder):
        super().__init__()
        self.pod = pod
        self.setup = setup
        self.served = 0
        self.log = folder / "proxy.log"
        self.resolver_log = folder / "resolver.log"
        self._folder = folder
        self._spec_file = folder / "pod.json"
        self._spec_file.write_text(json.dumps({"apiVersion": "meshnet/v1", "kind": "Interception"} | setup.fields()))
        self.proxy_spec = folder / "proxy.json"
        self._proxy_stack = self.enter_context(contextlib.ExitStack())
        self._agent_stack = self.enter_context(contextlib.ExitStack())
        self._server_stack = self.enter_context(contextlib.ExitStack())
        self._is_istio_tproxy = (setup.profile, setup.mode) == ("istio", "tproxy")
        self._kinds = (TCP, UDP) if setup.has_udp else (TCP,)

    def start(self):
        for family in self.setup.families:
            for address in (REMOTE, ELSEWHERE, RESOLVER):
                links.add_address(self.pod.client, "lo", address[family])
        for family in {4, 6}.difference(self.setup.families):
            run(self.pod.pod, "ip", f"-{family}", "address", "flush", "eth0", "scope", "global")
        if self.setup.protocol == "tls":
            certificate()  # once, before any thread needs it
        self._install()
        self.start_servers()
        self.start_proxy()
        self._start_dns()
        wait_until(
            lambda: not self.wrong_requests(1), explain=lambda: (self.wrong_requests(1), self.log.read_text()[-900:])
        )
        return self

    def _install(self):
        setup = self.setup
        if setup.installer == "apply":
            meshnet.apply(self._spec_file, netns=self.pod.name, backend=setup.backend)
        elif setup.installer == "init":
            init = partial(meshnet_init, *setup.init_arguments(), prefix=("ip", "netns", "exec", self.pod.name))
            result = init()
            assert result.code == 0, result.err
            self._spec_file.write_text(json.dumps(yaml.safe_load(init("--print-spec").out)))
        else:
            config = {"cniVersion": "1.1.0", "name": "net", "type": "meshnet-cni", "backend": setup.backend}
            config |= {"stateDir": str(self._folder / "state"), "logFile": str(self._folder / "cni.log")}
            config |= {"interception": setup.fields(), "prevResult": {"cniVersion": "1.1.0", "interfaces": []}}
            path = f"{netns.NETNS_DIRECTORIES[0]}/{self.pod.name}"
            call("ADD", "meshnet-cni", config, netns=path, node=self.pod.client)

    def stop_proxy(self):
        self._proxy_stack.close()
        wait_until(lambda: not run(self.pod.pod, "ss", "-Hltn", "sport = 15006"))

    def start_proxy(self, *, uid=1337, has_capability=True, envoy_flags=(), edit_envoy=None, **changes):
        """Start or restart the proxy. ``changes`` are merged into its copy of the spec."""
        self.stop_proxy()
        fields = json.loads(self._spec_file.read_text()) | {"profile": "meshnet"}
        for key in ("cidrs", "excludeCidrs"):  # only the istio profile takes those of a family that the pod lacks
            fields.get("outbound", {}).pop(key, None)
        for section, values in (changes | {"sidecar": {"uids": [uid], "gids": [uid]}}).items():
            fields[section] = fields.get(section, {}) | values if isinstance(values, dict) else values
        self.proxy_spec.write_text(json.dumps(fields))

        user = as_user(uid, "--inh-caps=+net_admin", "--ambient-caps=+net_admin") if has_capability else as_user(uid)
        as_root = ("setpriv",) if has_capability else ("setpriv", "--bounding-set=-net_admin,-net_raw")
        if self._is_istio_tproxy:
            user = (*as_root, f"--regid={uid}", "--clear-groups")
        ready = "ready"
        if self.setup.proxy == "embedded":
            argv = (*as_root, *MESHNET, "sidecar", self.proxy_spec, "--log", "-", "--max-connections", "50")
        elif self.setup.proxy == "plain":
            inbound = fields.get("inbound", {})
            mark = fields.get("marks", {}).get("inbound", 1337) if inbound.get("originalSource", True) else ""
            argv = (*user, sys.executable, "-IS", PLAIN_PROXY, inbound.get("mode", "tproxy"), str(mark))
        else:
            argv = (*user, *self._envoy_command(envoy_flags, edit_envoy))
            ready = "starting main dispatch loop"
        self.log.write_text("")
        self.proxy = self._proxy_stack.enter_context(background(argv, namespace=self.pod.pod, log=self.log))
        wait_until(lambda: ready in self.log.read_text() or self.proxy.poll() is not None)  # a fault may end it

    def _envoy_command(self, flags, edit):
        arguments = [str(self.proxy_spec), "-o", "json", "--max-connections", "50", *flags]  # the limit ends a loop
        config = json.loads(CliRunner().invoke(envoy, arguments, catch_exceptions=False).stdout)
        if edit:
            edit(config)
        return envoy_binary(), "--disable-hot-restart", "--concurrency", "1", "--config-yaml", json.dumps(config)

    def _start_dns(self):
        addresses = ",".join(RESOLVER[family] for family in self.setup.families)
        resolver = (
            *DNS_SERVER,
            f"--listen-address={addresses}",
            "--host-record=open.test,203.0.113.9",
            "--log-queries",
        )
        _start(self, self.pod.client, resolver, self.resolver_log)
        if self.setup.has_dns:
            self.start_agent()

    def stop_agent(self):
        self._agent_stack.close()

    def start_agent(self, *, uid=1337, addresses="127.0.0.1,::1", resolver=None):
        """Start or restart the DNS proxy."""
        self.stop_agent()
        resolver = resolver or RESOLVER[self.setup.families[0]]
        options = (f"--listen-address={addresses}", "--port=15053", "--host-record=mesh.test,240.240.0.1")
        argv = (*as_user(uid), *DNS_SERVER, *options, f"--server={resolver}")
        self.agent = _start(self._agent_stack, self.pod.pod, argv, self._folder / "agent.log")

    def start_servers(self, addresses=POD):
        """Start or restart the remote server, and the application if it has ``addresses``."""
        stack = self._server_stack
        stack.close()
        selector = stack.enter_context(selectors.DefaultSelector())
        for family in self.setup.families:
            for kind in self._kinds:
                ends = {self.pod.client: (ELSEWHERE[family], SERVER_PORT)}
                if addresses:
                    ends[self.pod.pod] = addresses[family], APP_PORT
                for namespace, address in ends.items():
                    server = stack.enter_context(_open(namespace, family, kind))
                    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == TCP)
                    server.bind(address)
                    if kind == TCP:
                        server.listen(512)
                    else:
                        server.setsockopt(*RECEIVE_TTL[family], 1)
                    selector.register(server, selectors.EVENT_READ, self._accept if kind == TCP else self._echo)
        stop = threading.Event()
        thread = threading.Thread(target=self._serve, args=(selector, stop))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)

    def _serve(self, selector, stop):
        while not stop.is_set():
            for key, _ in selector.select(0.05):
                with contextlib.suppress(OSError):
                    key.data(selector, key.fileobj)
        for key in selector.get_map().values():
            key.fileobj.close()

    def _accept(self, _, server):
        self.served += 1
        protocol = self.setup.protocol if server.getsockname()[1] == APP_PORT else "plain"
        threading.Thread(target=self._respond, args=(protocol, server.accept()[0]), daemon=True).start()

    def _respond(self, protocol, connection):
        with connection, contextlib.suppress(OSError):
            protocols.serve(protocol, connection)

    def _echo(self, _, server):
        _, ((_, _, ttl),), _, client = server.recvmsg(100, 64, socket.MSG_DONTWAIT)
        self.served += 1
        is_direct = int.from_bytes(ttl, sys.byteorder) <= CLIENT_TTL
        server.sendto(b"bypass" if is_direct else client[0].encode(), client)

    def requests(self):
        """Return each kind of request by name, as (function of the timeout, right answer)."""
        requests = {}
        for family in self.setup.families:
            for kind in self._kinds:
                protocol = self.setup.protocol if kind == TCP else "plain"
                for source in (CLIENT[family], REMOTE[family]):
                    ask = partial(
                        _request, self.pod.client, family, kind, source, (POD[family], APP_PORT), protocol=protocol
                    )
                    seen = source if self.setup.keeps_source else PASSTHROUGH[family]
                    requests[f"{kind.name} from {source}"] = ask, seen
                ask = partial(_request, self.pod.pod, family, kind, "", (ELSEWHERE[family], SERVER_PORT))
                requests[f"{kind.name} to {ELSEWHERE[family]}"] = ask, POD[family]
            for kind, name in [(UDP, "mesh.test"), (TCP, "mesh.test"), (UDP, "open.test")]:
                if self.setup.has_dns:
                    requests[f"{kind.name} IPv{family} {name}"] = (
                        partial(_look_up, self.pod.pod, family, kind, name),
                        True,
                    )
        return requests

    def _rare_requests(self):
        """Return the same for a query that isn't captured, and for the proxy's call to its own pod."""
        requests = {}
        for family in self.setup.families:
            requests[f"lookup over IPv{family}"] = partial(_look_up, self.pod.pod, family, UDP, "open.test"), True
            requests[f"own pod over IPv{family}"] = partial(self._call_own_pod, family), True
        return requests

    def _call_own_pod(self, family, seconds):
        sender = Flow(
            "out", family, "tcp", 0, 0, port=0, interface="lo", uid=0 if self._is_istio_tproxy else 1337, gid=1337
        )
        with self.pod.pod.entered():
            sock = open_as_sender(sender)
        with sock:
            sock.settimeout(seconds)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, CLIENT_MSS)
            sock.connect((POD[family], APP_PORT))
            return protocols.ask(self.setup.protocol, sock) not in ("", "bypass")

    def wrong_requests(self, seconds):
        """Return what each request got that failed, bypassed the proxy or showed the wrong address."""
        requests = self.requests() | self._rare_requests()
        with ThreadPoolExecutor(len(requests)) as pool:
            futures = {name: pool.submit(ask, seconds) for name, (ask, _) in requests.items()}
        answers = {name: future.exception() or future.result() for name, future in futures.items()}
        return {name: answer for name, answer in answers.items() if answer != requests[name][1]}

    def wrong_greeting(self, seconds):
        """Return why a client that waits for a greeting doesn't reach the application, or "".

        A request would complete a handshake whose last ACK was lost, so ``wrong_requests`` can't show that fault.
        """
        family = self.setup.families[0]
        served = self.served
        deadline = time.monotonic() + seconds
        with _open(self.pod.client, family, TCP) as sock:
            sock.settimeout(seconds)
            sock.connect_ex((POD[family], APP_PORT))
            wait_until(lambda: self.served > served or time.monotonic() > deadline)
            return "" if self.served > served else "the application didn't accept a silent client"


def _start(stack, namespace, argv, log):
    log.write_text("")
    process = stack.enter_context(background(argv, namespace=namespace, log=log))
    wait_until(lambda: "started" in log.read_text(), process=process, explain=lambda: log.read_text()[-900:])
    return process


def _open(namespace, family, kind):
    with namespace.entered():
        return socket.socket(INET[family], kind)


def _request(namespace, family, kind, source, target, seconds, protocol="plain"):
    with _open(namespace, family, kind) as sock:
        sock.settimeout(seconds)
        sock.setsockopt(*SET_TTL[family], CLIENT_TTL)
        if kind == TCP:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, CLIENT_MSS)
        if source:
            sock.bind((source, 0))
        sock.connect(target)
        return protocols.ask(protocol, sock)


def _look_up(namespace, family, kind, name, seconds):
    with _open(namespace, family, kind) as sock:
        sock.settimeout(seconds)
        sock.connect((RESOLVER[family], 53))
        return resolves(sock, name)
