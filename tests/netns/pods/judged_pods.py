"""Pods for the test of law 8: who writes them, where their packets go, and what each command says about them."""

import contextlib
import json
import os
import selectors
import socket
from dataclasses import dataclass
from types import SimpleNamespace

import meshnet
from meshnet.api import checkup, verifier
from meshnet.api.verify_stages.target import CannotRun
from meshnet.cni.agent import repair
from meshnet.cni.plugin import child, entry
from meshnet.cni.plugin.config import parse_config
from meshnet.cni.plugin.selection import Decision
from meshnet.cni.protocol import DRIFTED
from meshnet.core.kernel.netns import namespace_ref, open_namespace
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.document import to_document
from meshnet.diagnosis.doctor.checks.lost_rules import SOCKET_KINDS
from meshnet.diagnosis.doctor.checks.pod_state import with_pod_state
from meshnet.diagnosis.doctor.report import Diagnosis
from meshnet.probe.results import Verification
from tests.cni.api import injected_pod
from tests.compat.bench import HERE as COMPAT
from tests.compat.recordings import STORED
from tests.netns.rigging.pods import CLIENT, ELSEWHERE, INET, POD, REMOTE
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import spec

EXCLUDED = ["198.51.100.0/24", "2001:db8:2::/64"]
MANY = [*EXCLUDED, *(f"10.{100 + number // 100}.{number % 100 * 2}.0/24" for number in range(300))]
USUAL = f"outbound: {{excludeCidrs: {json.dumps(EXCLUDED)}}}"
SPECS = {
    "default": USUAL,
    "redirect": f"{USUAL}\ninbound: {{mode: redirect, originalSource: false}}",
    "long": f"outbound: {{excludeCidrs: {json.dumps(MANY)}}}\ninbound: {{refuseClosedPorts: true}}",
    "istio": f"{USUAL}\nprofile: istio\ninbound: {{mode: redirect, originalSource: false}}",
}
BACKENDS = {
    "default": "iptables-nft",
    "redirect": "iptables-legacy",
    "long": "nftables",
    "istio": "iptables-nft",
    "0.8.0": "iptables-legacy",
    "0.9.0": "nftables",
}
"""The table's pods. Those of a release are the rules that it has really written, from its recording."""

PROXY_PORTS = (15001, 15006)
PROXY_UID = 1337
TRANSPARENT = {4: (socket.SOL_IP, socket.IP_TRANSPARENT), 6: (socket.IPPROTO_IPV6, 75)}
WAIT_SECONDS = 0.5
"""Only a lost packet takes that long. The kernel carries any other to its listener within ``connect``."""

WITH_FILE = ("verify FILE", "diff FILE", "CHECK", "repair")
WITHOUT_FILE = ("verify", "diff", "status", "doctor")


@dataclass(frozen=True)
class Answer:
    """``follows`` is None if the command doesn't know."""

    follows: bool | None
    text: str


class JudgedPod:
    def __init__(self, pod, kind, folder, monkeypatch):
        self.pod = pod
        self.namespace = pod.pod
        self.kind = kind
        self.backend = BACKENDS[kind]
        self.has_record = kind not in ("istio", "0.8.0")
        self._folder = folder
        if kind in SPECS:
            self.spec = spec(SPECS[kind])
            with Session(pod.pod.ref, self.backend, insert_first=True) as session:
                session.apply(self.spec)
        else:
            self.spec = meshnet.load(COMPAT / "inputs/spec.yaml")
            for part in f"\n{STORED[kind]['rules'][f'{self.backend} spec']}".split("\n$ ")[1:]:
                command, _, text = part.partition("\n")
                run(pod.pod, *command.split(), text=f"{text}\n")
        monkeypatch.setattr(repair, "decide_for_running_pod", lambda *_: Decision(self.spec, "the test's"))
        # The child is a fork of the test's process, which may be above the limit already.
        monkeypatch.setattr(child, "limit_memory", lambda *_: None)
        _skip_probes_after_a_failure(monkeypatch)
        _skip_simulation_after_a_loss(monkeypatch)

    def answers(self):
        """Ask each command. CHECK and repair always have a spec, and status and doctor take none."""
        answers = {"CHECK": self._check(), "repair": self.repair("report"), "status": self._status()}
        for suffix, known in ((" FILE", self.spec), ("", None)):
            answers[f"diff{suffix}"] = self._diff(known)
            answers[f"verify{suffix}"] = self._verify(known)
        return answers | {"doctor": self._doctor()}

    def _diff(self, known):
        changes = meshnet.diff(known, netns=self.pod.name)
        return Answer(changes.follows, " ".join((changes.mismatch, *changes.warnings)))

    def _verify(self, known):
        result = meshnet.verify(known, netns=self.pod.name)
        return Answer(result.ok, " ".join((result.text(verbose=False), *result.notices)))

    def _status(self):
        result = meshnet.status(netns=self.pod.name)
        return Answer(None if result.unknown else result.ok, " ".join((*str(result).split(), *result.warnings)))

    def _doctor(self):
        findings = [finding for finding in meshnet.doctor(netns=self.pod.name) if finding.kind not in SOCKET_KINDS]
        severities = {finding.severity for finding in findings}
        follows = False if "error" in severities else None if "unknown" in severities else True
        return Answer(follows, "\n".join(map(str, findings)))

    def _config(self):
        config = {"cniVersion": "1.1.0", "name": "net", "type": "meshnet-cni", "prevResult": {"cniVersion": "1.1.0"}}
        config |= {"stateDir": str(self._folder / "state"), "logFile": str(self._folder / "cni.log")}
        return config | {"interception": to_document(self.spec), "backend": self.backend}

    def _check(self):
        log = self._folder / "cni.log"
        log.write_text("")
        environment = {"CNI_COMMAND": "CHECK", "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0"}
        environment["CNI_NETNS"] = f"/run/netns/{self.pod.name}"
        _, reply = entry.handle_request(environment, json.dumps(self._config()).encode)
        error = json.loads(reply or "{}")
        follows = {None: True, DRIFTED: False}.get(error.get("code"))
        return Answer(follows, f"{error.get('msg', '')} {log.read_text()}")

    def repair(self, policy):
        index = SimpleNamespace(
            recorded_spec=lambda *_: None,
            find=lambda *_: [self.pod.name],
            open=lambda name: open_namespace(namespace_ref(name)),
        )
        config = parse_config("ADD", self._config())
        report = repair._check_pod(config, injected_pod(), index, apply=policy == "apply")
        return Answer(None if report.state == "unknown" else report.has_correct_rules, report.details)

    def where_connections_go(self):
        """Return the proxy's port that accepts each connection, or "direct", or None if it is lost."""
        with contextlib.ExitStack() as stack:
            selector = stack.enter_context(selectors.DefaultSelector())
            for family in (4, 6):
                for namespace, ports in ((self.namespace, (*PROXY_PORTS, 80, 15020)), (self.pod.client, (443, 5432))):
                    for port in ports:
                        selector.register(_listen(stack, namespace, family, port), selectors.EVENT_READ, port)
            results = {}
            for name, (namespace, family, target, options) in self._connections():
                results[name] = None
                with _connect(namespace, family, target, **options):
                    for key, _ in selector.select(WAIT_SECONDS):
                        stack.enter_context(key.fileobj.accept()[0])
                        results[name] = key.data if key.data in PROXY_PORTS else "direct"
        return results

    def _connections(self):
        for family in (4, 6):
            yield f"inbound {family}", (self.pod.client, family, (POD[family], 80), {})
            yield f"excluded inbound {family}", (self.pod.client, family, (POD[family], 15020), {})
            yield f"outbound {family}", (self.namespace, family, (CLIENT[family], 443), {})
            yield f"excluded outbound {family}", (self.namespace, family, (ELSEWHERE[family], 443), {})
            for server in (CLIENT[family], ELSEWHERE[family]):
                yield f"proxy to {server}", (self.namespace, family, (server, 443), {"uid": PROXY_UID})
            if self.spec.inbound.original_source:
                options = {"uid": PROXY_UID, "source": REMOTE[family], "mark": self.spec.marks.inbound}
                yield f"proxy to application {family}", (self.namespace, family, (POD[family], 80), options)


def _skip_probes_after_a_failure(monkeypatch):
    """Probes can't undo a failure of the stage "rules", and they take most of the table's time."""
    check_rules = verifier.STAGES["rules"]
    send_probes = verifier.STAGES["probes"]

    def probe_unless_failed(target):
        with contextlib.suppress(CannotRun):
            if check_rules(target).has_failures():
                return Verification()
        return send_probes(target)

    monkeypatch.setitem(verifier.STAGES, "probes", probe_unless_failed)


def _skip_simulation_after_a_loss(monkeypatch):
    """Doctor's own findings can only describe a loss in other words."""
    diagnose_snapshot = checkup.diagnose_snapshot

    def diagnose(snapshot, *arguments, **options):
        if snapshot.pod_state and snapshot.pod_state.has_losses:
            return Diagnosis("", tuple(with_pod_state([], snapshot.pod_state, "", is_asked=False)), ())
        return diagnose_snapshot(snapshot, *arguments, **options)

    monkeypatch.setattr(checkup, "diagnose_snapshot", diagnose)


def _listen(stack, namespace, family, port):
    with namespace.entered():
        listener = stack.enter_context(socket.socket(INET[family]))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.setsockopt(*TRANSPARENT[family], 1)
    if family == 6:
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    listener.bind(("", port))
    listener.listen()
    return listener


def _connect(namespace, family, target, uid=0, source="", mark=0):
    """Return a socket that has started to connect."""
    with namespace.entered():
        os.seteuid(uid)
        try:
            client = socket.socket(INET[family])
        finally:
            os.seteuid(0)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
    client.setsockopt(*TRANSPARENT[family], bool(source))
    client.bind((source, 0))
    client.setblocking(False)
    client.connect_ex(target)
    return client
