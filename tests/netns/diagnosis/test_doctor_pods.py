"""Run doctor on healthy and broken pods with real rules and real listeners."""

from __future__ import annotations

import json
import socket
from typing import TYPE_CHECKING

import pytest

import meshnet
from meshnet.core.kernel import links
from meshnet.core.spec.load import load_text
from meshnet.diagnosis.doctor.report import Diagnosis
from meshnet.host.store import store_path
from tests import conformance
from tests.netns.rigging.servers import Servers
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.unit.diagnosis.observed_pods import AMBIENT, LINKERD

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from meshnet.core.kernel.netns import Namespace
    from tests.netns.rigging.pods import Pod

SPEC_HEADER = "apiVersion: meshnet/v1\nkind: Interception\nfamilies: [ipv4, ipv6]\n"
ISTIO = f"{SPEC_HEADER}profile: istio\ninbound: {{mode: redirect, originalSource: false}}\n"
REDIRECT = f"{SPEC_HEADER}inbound: {{mode: redirect, originalSource: false}}\n"
TPROXY = f"{SPEC_HEADER}inbound: {{mode: tproxy}}\n"


class Sidecar(Servers):
    """A pod with an application (uid 1000, port 8080) and a proxy."""

    def __init__(self, pod: Pod) -> None:
        super().__init__(pod.pod)
        self.pod = pod

    def set_up(self, spec: str = ISTIO, *, backend: str = "auto") -> None:
        meshnet.apply(load_text(spec, ""), netns=self.pod.name, backend=backend)  # type: ignore[arg-type]

    def start_application(self, uid: int = 1000) -> None:
        self.start("webapp", uid, 8080)

    def start_envoy(self, uid: int = 1337, *ports: int, **options: object) -> None:
        self.start("envoy", uid, *(ports or (15001, 15006)), **options)  # type: ignore[arg-type]

    def findings(self, *severities: str, **options: object) -> dict[str, str]:
        """Run doctor and return the text of each finding by kind."""
        diagnosis = meshnet.doctor(netns=self.pod.name, **options)  # type: ignore[arg-type]
        assert isinstance(diagnosis, Diagnosis)
        return {
            finding.kind: str(finding)
            for finding in diagnosis
            if finding.severity in (severities or ("error", "warning"))
        }


@pytest.fixture
def sidecar(pod: Pod) -> Iterator[Sidecar]:
    with Sidecar(pod) as servers:
        yield servers


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
@pytest.mark.parametrize("spec", [REDIRECT, TPROXY])
def test_healthy_meshnet_pod(sidecar: Sidecar, spec: str, backend: str) -> None:
    sidecar.set_up(spec, backend=backend)
    sidecar.start_application()
    sidecar.start_envoy(transparent=True, net_admin=True)
    before = snapshot(sidecar.pod.pod)
    diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    assert diagnosis.healthy, str(diagnosis)
    mode = "TPROXY" if spec == TPROXY else "REDIRECT"
    assert mode in diagnosis.setup and diagnosis.setup.startswith("meshnet, ")
    assert diagnosis.setup.endswith("proxy envoy (uid 1337)")
    assert snapshot(sidecar.pod.pod) == before


@pytest.mark.slow
def test_healthy_istio_pod(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_application()
    sidecar.start_envoy()
    diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    assert str(diagnosis).split("\n\n")[0] == f"{sidecar.pod.name}: Istio sidecar, REDIRECT, proxy envoy (uid 1337)"
    assert diagnosis.healthy, str(diagnosis)


def test_a_pod_without_a_mesh(sidecar: Sidecar) -> None:
    sidecar.start_application()
    diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    assert (len(diagnosis), diagnosis.setup) == (0, "")


@pytest.mark.slow
def test_the_proxy_listens_on_another_port(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_application()
    sidecar.start_envoy(1337, 15001, 15016)
    text = sidecar.findings()["wrong-port"]
    assert "15006" in text and "15016" in text and "envoy" in text


@pytest.mark.slow
def test_the_proxy_is_stopped(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_application()
    sidecar.start_envoy()
    assert not sidecar.findings()
    sidecar.stop(1)
    assert set(sidecar.findings()) == {"no-proxy"}


@pytest.mark.slow
def test_the_proxy_listens_on_loopback_only(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_envoy(addresses=("127.0.0.1", "::1"))
    assert set(sidecar.findings()) == {"listener-address"}, "outbound traffic is redirected to 127.0.0.1, which is fine"


@pytest.mark.slow
def test_the_proxy_listens_for_one_family_only(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_envoy(addresses=("0.0.0.0",))
    assert set(sidecar.findings()) == {"listener-family"}


@pytest.mark.slow
def test_listener_is_not_transparent(sidecar: Sidecar) -> None:
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(net_admin=True)
    assert set(sidecar.findings()) == {"not-transparent"}


@pytest.mark.slow
def test_the_proxy_lacks_a_capability(sidecar: Sidecar) -> None:
    sidecar.set_up(f"{SPEC_HEADER}inbound: {{mode: redirect}}\n")
    sidecar.start_envoy()
    assert set(sidecar.findings()) == {"no-net-admin"}


@pytest.mark.slow
def test_the_proxy_runs_as_root(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_application()
    sidecar.start_envoy(0)
    text = sidecar.findings()["loop"]
    assert "uid 0" in text and "uid 1337" in text


def test_application_runs_as_proxy_user(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_application(1337)
    sidecar.start_envoy()
    findings = sidecar.findings()
    assert set(findings) == {"bypass"} and "webapp" in findings["bypass"]


@pytest.mark.slow
def test_exempt_group_is_only_supplementary(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_application()
    sidecar.start_envoy(200, groups=(1337,))
    assert "supplementary" in sidecar.findings()["loop"]


def envoy_config(path: Path, mark: int) -> str:
    source = {"name": "envoy.filters.listener.original_src", "typed_config": {"mark": mark}}
    listener = {
        "name": "virtualInbound",
        "address": {"socket_address": {"address": "0.0.0.0", "port_value": 15006}},
        "listener_filters": [source],
    }
    path.write_text(json.dumps({"configs": [{"dynamic_listeners": [{"active_state": {"listener": listener}}]}]}))
    return str(path)


@pytest.mark.slow
def test_envoy_sets_another_mark(sidecar: Sidecar, tmp_path: Path) -> None:
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(transparent=True, net_admin=True)
    assert "0x53a" in sidecar.findings(envoy_config=envoy_config(tmp_path / "dump", 1338))["envoy-mark"]
    assert not sidecar.findings(envoy_config=envoy_config(tmp_path / "dump", 1337))


@pytest.mark.slow
def test_duplicate_policy_rules(sidecar: Sidecar) -> None:
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(transparent=True, net_admin=True)
    for _ in range(3):
        run(sidecar.pod.pod, "ip", "rule", "add", "fwmark", "0x7", "lookup", "77")
    assert not sidecar.findings()
    assert "3 times" in sidecar.findings("note")["duplicate-rule"]


@pytest.mark.slow
def test_a_policy_rule_without_a_mask(sidecar: Sidecar) -> None:
    """An unmasked policy rule stops matching once another program, such as kube-proxy, sets more mark bits."""
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(transparent=True, net_admin=True)
    pod = sidecar.pod.pod
    run(pod, "ip", "rule", "del", "priority", "109")
    run(pod, "ip", "rule", "add", "fwmark", "0x539", "lookup", "133")
    assert list(sidecar.findings()) == ["lost-rules"]  # traffic works, but verify misses meshnet's own rule
    run(pod, "iptables", "-t", "mangle", "-A", "OUTPUT", "-j", "MARK", "--or-mark", "0x4000")
    assert "the reply has mark 0x4539 but the policy rule matches 0x539" in sidecar.findings()["lost-reply"]


@pytest.mark.slow
def test_missing_policy_rule(sidecar: Sidecar) -> None:
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(transparent=True, net_admin=True)
    run(sidecar.pod.pod, "ip", "rule", "del", "priority", "109")
    assert "| meshnet apply - --netns" in sidecar.findings()["no-policy-rule"]


@pytest.mark.slow
def test_a_sysctl_that_breaks_tproxy(sidecar: Sidecar) -> None:
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(transparent=True, net_admin=True)
    links.write_sysctl(sidecar.pod.pod, "net.ipv4.conf.all.src_valid_mark", 1)
    text = sidecar.findings()["dropped"]
    assert "martian source" in text
    assert f"ip netns exec {sidecar.pod.name} sysctl -w net.ipv4.conf.all.src_valid_mark=0" in text


@pytest.mark.slow
def test_a_proxy_that_listens_for_outbound_traffic_only(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_envoy(1337, 15001)
    assert set(sidecar.findings()) == {"no-listener"}


MESHES = {
    "Linkerd": (LINKERD, 2102, (4140, 4143)),
    "Istio ambient": (AMBIENT, 0, (15001, 15006)),
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("variant", ["nft", "legacy"])
@pytest.mark.parametrize("name", MESHES)
def test_healthy_pods_of_other_meshes(sidecar: Sidecar, name: str, variant: str) -> None:
    rules, uid, ports = MESHES[name]
    pod = sidecar.pod.pod
    for tool in ("iptables", "ip6tables"):
        text = rules
        if tool == "ip6tables":
            text = rules.replace("169.254.7.127/32", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff").replace(
                "127.0.0.1/32", "::1"
            )
        run(pod, f"{tool}-{variant}-restore", text=text)
    if name == "Istio ambient":
        for family in ("-4", "-6"):
            run(pod, "ip", family, "rule", "add", "fwmark", "0x111/0xfff", "lookup", "100")
            run(pod, "ip", family, "route", "add", "local", "default", "dev", "lo", "table", "100")
    else:
        sidecar.start("linkerd2-proxy", uid, *ports)
    sidecar.start_application()
    if name == "Istio ambient":  # its proxy is in another pod, and only its sockets are here
        with ExternalListeners(pod, *ports):
            diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    else:
        diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    assert diagnosis.healthy, str(diagnosis)
    assert diagnosis.setup.startswith(f"{name}, REDIRECT, proxy")


@pytest.mark.slow
@pytest.mark.conformance
@pytest.mark.parametrize("variant", ["nft", "legacy"])
def test_healthy_kuma_pod(sidecar: Sidecar, variant: str) -> None:
    directory = conformance.FOLDER / "iptables-save"
    for tool in ("iptables", "ip6tables"):
        text = (directory / f"kuma-ubuntu-24-04.{tool}.txt").read_text().replace("ifPlaceholder", "lo")
        run(sidecar.pod.pod, f"{tool}-{variant}-restore", text=text)
    sidecar.start_application()
    sidecar.start("kuma-dp", 5678, 15001, 15006)
    diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    assert diagnosis.healthy, str(diagnosis)
    assert diagnosis.setup == "Kuma, REDIRECT, proxy kuma-dp (uid 5678)"


def test_explain_reports_missing_listener(sidecar: Sidecar) -> None:
    sidecar.set_up()
    packet = meshnet.Packet(dport=8080)
    assert "nothing listens on port 15006" in meshnet.explain(packet=packet, netns=sidecar.pod.name).notes[-1]
    sidecar.start_envoy()
    assert not meshnet.explain(packet=packet, netns=sidecar.pod.name).notes


ISTIO_NFT_RULES = """
table inet istio-proxy-nat {
    chain prerouting { type nat hook prerouting priority -100; meta l4proto tcp counter jump istio-inbound; }
    chain output { type nat hook output priority -100; counter jump istio-output; }
    chain istio-inbound { tcp dport 15008 counter return; meta l4proto tcp counter redirect to :15006; }
    chain istio-output {
        meta skuid 1337 counter return
        oifname "lo" counter return
        meta l4proto tcp counter redirect to :15001
    }
}
"""


def test_istio_with_native_nftables(sidecar: Sidecar) -> None:
    run(sidecar.pod.pod, "nft", "-f", "-", text=ISTIO_NFT_RULES)
    sidecar.start_application()
    sidecar.start_envoy()
    diagnosis = meshnet.doctor(netns=sidecar.pod.name)
    assert diagnosis.healthy, str(diagnosis)
    assert diagnosis.setup == "Istio sidecar with nftables, REDIRECT, proxy envoy (uid 1337)"


def test_a_foreign_table_that_redirects(sidecar: Sidecar) -> None:
    run(sidecar.pod.pod, "nft", "-f", "-", text=ISTIO_NFT_RULES.replace("istio-proxy-nat", "mesh"))
    sidecar.start_envoy()
    assert not sidecar.findings()


class ExternalListeners:
    """Listening sockets in the pod that belong to a process outside it, namely this test."""

    def __init__(self, namespace: Namespace, *ports: int) -> None:
        with namespace.entered():
            self._sockets = [
                socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True) for port in ports
            ]

    def __enter__(self) -> ExternalListeners:
        return self

    def __exit__(self, *_: object) -> None:
        for listener in self._sockets:
            listener.close()


@pytest.mark.slow
def test_a_rule_before_the_jump(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_envoy()
    run(sidecar.pod.pod, "iptables", "-t", "nat", "-I", "OUTPUT", "-p", "tcp", "-j", "ACCEPT")
    text = sidecar.findings()["earlier-rule"]
    assert f"ip netns exec {sidecar.pod.name} iptables-nft -t nat -D OUTPUT 1" in text


def test_one_family_is_redirected(sidecar: Sidecar) -> None:
    sidecar.set_up(ISTIO.replace(", ipv6", ""))
    sidecar.start_envoy()
    assert not sidecar.findings()  # the spec asks for that
    rules = run(sidecar.pod.pod, "sh", "-c", "iptables-save | sed 's/-m comment --comment [^ ]* //'")
    meshnet.remove(netns=sidecar.pod.name)
    run(sidecar.pod.pod, "iptables-restore", text=rules)  # as Istio writes them
    assert set(sidecar.findings()) == {"one-family"}


def test_no_rules_at_all(sidecar: Sidecar) -> None:
    sidecar.start_application()
    sidecar.start_envoy()
    assert set(sidecar.findings()) == {"not-redirected"}


def test_outbound_rules_are_missing(sidecar: Sidecar) -> None:
    sidecar.set_up()
    sidecar.start_envoy()
    for tool in ("iptables", "ip6tables"):
        run(sidecar.pod.pod, tool, "-t", "nat", "-F", "OUTPUT")
    assert "outbound traffic" in sidecar.findings()["half-rules"]


def test_rules_on_two_backends(sidecar: Sidecar) -> None:
    sidecar.set_up(backend="iptables-nft")
    sidecar.start_envoy()
    run(sidecar.pod.pod, "iptables-legacy", "-t", "nat", "-A", "PREROUTING", "-p", "tcp", "-j", "REDIRECT")
    assert "two-backends" in sidecar.findings("warning")


@pytest.mark.slow
def test_interface_excluded_in_one_table_only(sidecar: Sidecar) -> None:
    sidecar.pod.add_second_network()
    sidecar.set_up(TPROXY)
    sidecar.start_envoy(transparent=True, net_admin=True)
    run(sidecar.pod.pod, "iptables", "-t", "nat", "-I", "PREROUTING", "-i", "eth1", "-j", "RETURN")
    assert "eth1" in sidecar.findings()["half-excluded"]


def test_another_programs_chain_name_is_no_fault(sidecar: Sidecar) -> None:
    sidecar.set_up(f"{TPROXY}marks: {{mask: 0xffffffff}}\n")
    sidecar.start_envoy(transparent=True, net_admin=True)
    run(sidecar.pod.pod, "iptables", "-N", "KUBE-FIREWALL")
    assert not sidecar.findings()


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
@pytest.mark.parametrize("spec", [REDIRECT, TPROXY])
def test_verify_with_a_running_proxy(sidecar: Sidecar, spec: str, backend: str) -> None:
    sidecar.set_up(spec, backend=backend)
    sidecar.start_application()
    sidecar.start_envoy(transparent=True, net_admin=True)
    before = snapshot(sidecar.pod.pod)
    result = meshnet.verify(load_text(spec, ""), netns=sidecar.pod.name)
    assert result.ok, str(result)
    assert not result.has_stand_ins and {probe.family for probe in result.probes} == {4, 6}
    assert snapshot(sidecar.pod.pod) == before


@pytest.mark.slow
def test_verify_detects_wrong_proxy_port(sidecar: Sidecar) -> None:
    sidecar.set_up(REDIRECT)
    sidecar.start_envoy(1337, 15001, 15016)
    result = meshnet.verify(load_text(REDIRECT, ""), netns=sidecar.pod.name)
    assert not result.ok
    assert result.answer.endswith("the SYN is refused, because nothing listens on 10.77.0.2:15006")
    first_packets = [probe for probe in result.probes if not probe.leg]
    assert {probe.observed for probe in first_packets if not probe.ok} == {"refused: nothing listens on port 15006"}


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.parametrize("original_source", ["false", pytest.param("true", marks=pytest.mark.long)])
def test_stored_spec_says_that_an_idle_proxy_connects_to_loopback(sidecar, tmp_path, mode, original_source):
    inbound = f"mode: {mode}, originalSource: {original_source}, connectTo: loopback, ports: [8080-8081]"
    sidecar.set_up(f"{SPEC_HEADER}inbound: {{{inbound}}}\n")
    sidecar.start("proxy", 1337, 15001, 15006, transparent=True, net_admin=True)
    with sidecar.pod.pod.entered():
        ipv4 = socket.create_server(("127.0.0.1", 8080))
        ipv6 = socket.create_server(("::1", 8080), family=socket.AF_INET6)
    with ipv4, ipv6:
        diagnosis = meshnet.doctor(netns=sidecar.pod.name, save=tmp_path / "pod.json")
        assert not diagnosis.with_severity("error", "warning"), str(diagnosis)
        reached = {one.family: one.clients[0].result for one in diagnosis.map.listeners if one.port == 8080}
        assert reached == {4: "proxied", 6: "proxied"}
        assert meshnet.doctor(tmp_path / "pod.json").map == diagnosis.map
        if original_source == "false":  # these rules don't show where the proxy connects to
            store_path(sidecar.pod.pod).unlink()
            assert "application-address" in sidecar.findings()
