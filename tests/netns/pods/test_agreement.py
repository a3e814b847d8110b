"""Law 8: all commands agree on whether a pod follows its spec, and real packets say who is right."""

import contextlib
import json
import random
import selectors
import socket
from dataclasses import dataclass
from functools import partial

import pytest
import yaml

import meshnet
from meshnet.cni.plugin.traffic import treats_traffic_differently
from meshnet.core.compiler.earlier import Release, compile_as
from meshnet.core.kernel import links
from meshnet.core.model.plan import without_record
from meshnet.core.model.spec import port as port_range
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.doctor.checks.lost_rules import SOCKET_KINDS
from tests.cni.runner import run_plugin
from tests.netns.probe.running_pods import INIT_BACKENDS
from tests.netns.rigging.commands import meshnet_init
from tests.netns.rigging.pods import CLIENT, INET, POD, REMOTE
from tests.netns.rigging.records import with_rules_of
from tests.netns.rigging.shell import run
from tests.seed import SEED

pytestmark = [pytest.mark.slow, pytest.mark.root]

APP_PORTS = (8080, 9090)
SERVER_PORTS = (443, 5432)
TRANSPARENT = {4: (socket.SOL_IP, socket.IP_TRANSPARENT), 6: (socket.IPPROTO_IPV6, 75)}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 34))]


@dataclass
class DrawnPod:
    pod: object
    folder: object
    writer: str
    backend: str
    release: str
    spec: meshnet.Spec = None

    @property
    def file(self):
        return self.folder / "pod.json"

    def write(self, rng):
        mode = rng.choice(["tproxy", "redirect"])
        excludes = [rng.random() < 0.5 for _ in range(3)]
        if self.writer == "init":
            flags = ["-m", mode.upper(), "-i", "*", "-b", "*", "--dual-stack", "--profile", "meshnet"]
            flags += ["-d", "9090"] * excludes[0] + ["-o", "5432"] * excludes[1] + ["-x", "10.5.0.0/16"] * excludes[2]
            prefix = ("ip", "netns", "exec", self.pod.name)
            init = partial(meshnet_init, *flags, INIT_BACKENDS[self.backend], prefix=prefix)
            assert init().code == 0
            fields = yaml.safe_load(init("--print-spec").out)
        else:
            fields = {"apiVersion": "meshnet/v1", "kind": "Interception", "inbound": {"mode": mode}}
            fields["inbound"] |= {"excludePorts": [9090]} if excludes[0] else {}
            fields["outbound"] = {"excludePorts": [5432]} if excludes[1] else {}
            fields["dns"] = {"capture": "all"} if excludes[2] else {}
        self.file.write_text(json.dumps(fields))
        self.spec = meshnet.load(self.file)
        if self.writer == "apply":
            meshnet.apply(self.file, netns=self.pod.name, backend=self.backend)
        elif self.writer == "cni":
            assert self.plugin("ADD").returncode == 0
        self._as_release()

    def _as_release(self):
        with Session(self.pod.pod.ref, self.backend) as session:
            if self.release == "0.8.0":
                session.apply_plan(without_record(session.compile(self.spec)))
            elif self.release == "0.7.0":
                session.apply_plan(session.compile_with(partial(compile_as, Release.V0_7), self.spec))

    def plugin(self, verb):
        config = {"cniVersion": "1.1.0", "name": "net", "type": "meshnet-cni", "backend": self.backend}
        config |= {"stateDir": str(self.folder / "state"), "logFile": str(self.folder / "cni.log")}
        config |= {"interception": json.loads(self.file.read_text()), "prevResult": {"cniVersion": "1.1.0"}}
        path = f"/run/netns/{self.pod.name}"
        return run_plugin(verb, "meshnet-cni", json.dumps(config).encode(), netns=path, node=self.pod.client)

    def insert_rule(self, family, table, chain, port, target):
        if self.backend == "nftables":
            rule = f"meta nfproto ipv{family} tcp dport {port} counter {target.lower()}"
            run(self.pod.pod, "nft", f"insert rule inet meshnet {table}_{chain.lower()} {rule}")
        else:
            tool = self.backend.replace("iptables", "ip6tables" if family == 6 else "iptables")
            run(self.pod.pod, *f"{tool} -t {table} -I MESHNET_{chain} -p tcp --dport {port} -j {target}".split())

    def answers(self):
        target = {"netns": self.pod.name}
        with Session(self.pod.pod.ref) as session:
            needs_repair = treats_traffic_differently(session, self.spec)
        answers = {
            "verify": meshnet.verify(self.file, **target).ok,
            "diff": not meshnet.diff(self.file, **target),
            "CHECK": self.plugin("CHECK").returncode == 0,
            "repair": not needs_repair,
        }
        if self.release == "today":  # without a record, these two have only the rules to go by
            errors = [finding for finding in meshnet.doctor(**target) if finding.severity == "error"]
            answers["status"] = meshnet.status(**target).ok
            answers["doctor"] = all(finding.kind in SOCKET_KINDS for finding in errors)
        return answers


def listen(stack, namespace, family, port):
    with namespace.entered():
        listener = stack.enter_context(socket.socket(INET[family]))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.setsockopt(*TRANSPARENT[family], 1)
    if family == 6:
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    listener.bind(("", port))
    listener.listen()
    return listener


def where_connections_land(pod):
    """Return the port of the listener that accepts each connection, or None."""
    landings = {}
    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for family in (4, 6):
            for namespace, ports in ((pod.pod, (15001, 15006, *APP_PORTS)), (pod.client, SERVER_PORTS)):
                for port in ports:
                    selector.register(listen(stack, namespace, family, port), selectors.EVENT_READ, port)
        for family in (4, 6):
            for sender, address, ports in ((pod.client, POD, APP_PORTS), (pod.pod, CLIENT, SERVER_PORTS)):
                for port in ports:
                    with sender.entered():
                        client = stack.enter_context(socket.socket(INET[family]))
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
                    client.setblocking(False)
                    client.connect_ex((address[family], port))
                    landings[family, port] = None
                    for key, _ in selector.select(10):
                        stack.enter_context(key.fileobj.accept()[0])
                        landings[family, port] = key.data
    return landings


def leave_alone(*_):
    pass


def gain_an_address(_rng, drawn):
    drawn.pod.add_second_network()


def exempt_a_port(rng, drawn):
    """This is harmless if the spec excludes that port too."""
    family = rng.choice([4, 6])
    if rng.random() < 0.5:
        drawn.insert_rule(family, "nat", "OUT", rng.choice(SERVER_PORTS), "RETURN")
    else:
        table = "mangle" if drawn.spec.inbound.mode == "tproxy" else "nat"
        drawn.insert_rule(family, table, "INBOUND", 8080, "RETURN")


def load_other_rules(rng, drawn):
    """Swap one exclusion behind the record's back."""
    outbound = drawn.spec.outbound
    excluded = () if outbound.exclude_ports else (port_range(rng.choice(SERVER_PORTS)),)
    other = replace(drawn.spec, outbound=replace(outbound, exclude_ports=excluded))
    with Session(drawn.pod.pod.ref, drawn.backend) as session:
        session.apply_plan(with_rules_of(session.installed_plan(), session.compile(other)))


CHANGES = {"none": [leave_alone], "fact": [gain_an_address], "rule": [exempt_a_port, load_other_rules]}


@pytest.mark.law(8)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("writer", "change"),
    [
        pytest.param(writer, change, marks=[] if change == in_ci else [pytest.mark.long])
        for writer, in_ci in (("apply", "none"), ("init", "rule"), ("cni", "fact"))
        for change in CHANGES
    ],
)
def test_all_commands_agree_with_real_packets(pod, tmp_path, writer, change, seed):
    rng = random.Random(f"{SEED}/{writer}/{change}/{seed}")
    release = "today" if writer == "apply" else rng.choice(["today", "today", "0.8.0", "0.7.0"])
    drawn = DrawnPod(pod, tmp_path, writer, rng.choice(list(INIT_BACKENDS)), release)
    for family in (4, 6):
        links.add_address(pod.client, "lo", REMOTE[family])
    drawn.write(rng)
    before = where_connections_land(pod)
    assert before[4, 8080] == before[6, 8080] == 15006
    rng.choice(CHANGES[change])(rng, drawn)
    follows = where_connections_land(pod) == before
    answers = drawn.answers()
    assert answers == dict.fromkeys(answers, follows), drawn
