import json
import sys

import pytest

from meshnet.core.spec.load import load_data
from meshnet.diagnosis.observe.saved.file import parse_snapshot
from meshnet.kube import wire
from meshnet.kube.checkup import Checkup
from tests.netns.rigging.container_host import Host, isolated
from tests.netns.rigging.shell import sh
from tests.running import output_of, run_command

pytestmark = [pytest.mark.root, pytest.mark.needs("unshare")]


def doctor_all(*arguments):
    command = [sys.executable, "-m", "meshnet", "doctor", "--all", "--timeout=120", *arguments]
    result = run_command(command, timeout=300)
    print(json.dumps([result.returncode, result.stdout, result.stderr]))


def in_new_host(function):
    output = output_of(isolated(__name__, function), timeout=400, text=False)
    code, out, err = json.loads(output)
    assert err == ""
    return code, out


def mixed_pods():
    with Host() as host:
        host.add_pod("healthy")
        host.add_pod("hidden", spec=load_data({"inbound": {"mode": "redirect", "originalSource": False}}, "spec"))
        host.add_pod("plain\x1b[2J", spec=None, proxy_ports=())
        for name in ("dead-1", "dead-2", "dead-3"):
            host.add_pod(name, proxy_ports=())
        host.add_pod("escapes", app_gid=1337)
        host.network.add_host("empty")
        doctor_all("-o", "json")


@pytest.mark.slow
def test_each_namespace_gets_a_row():
    code, out = in_new_host("mixed_pods")
    report = json.loads(out)
    rows = {row["name"]: (row["mesh"], row["state"], row["app_sees"], row["findings"]) for row in report["namespaces"]}
    assert rows == {
        "host": ("", "ok", [], []),
        "empty": ("", "ok", [], []),
        "healthy": ("meshnet", "ok", ["client"], []),
        "hidden": ("meshnet", "ok", ["127.0.0.6"], []),
        "plain\\x1b[2J": ("", "ok", ["client"], []),
        "escapes": ("meshnet", "error", ["client"], ["bypass"]),
        **dict.fromkeys(("dead-1", "dead-2", "dead-3"), ("meshnet", "error", [], ["no-proxy"])),
    }
    assert code == 1
    assert {"dead-2", "dead-3"} in [
        set(group["namespaces"]) for group in report["findings"]
    ]  # dead-1 has nftables rules


def server_behind_source_nat():
    with Host() as host:
        pod = host.add_pod("server", spec=None, proxy_ports=())
        script = f"""ip link add lan0 type veth peer name eth9 netns /proc/1/fd/{pod.fd}
        ip link add wan0 type veth peer name wan9 netns /proc/1/fd/{host.router.fd}
        ip address add 192.168.7.1/24 dev lan0; ip address add 203.0.113.2/24 dev wan0
        for link in lo lan0 wan0; do ip link set $link up; done
        ip route add default via 203.0.113.1; echo 1 >/proc/sys/net/ipv4/ip_forward
        iptables -t nat -A PREROUTING -p tcp --dport 8666 -j DNAT --to 192.168.7.20:8080
        iptables -t nat -A POSTROUTING -j MASQUERADE"""
        output_of(["sh", "-ec", script])
        sh(pod, "ip address add 192.168.7.20/24 dev eth9; ip link set eth9 up")
        sh(host.router, "ip link set wan9 up")
        doctor_all("-o", "json")


@pytest.mark.slow
def test_a_namespace_behind_the_hosts_source_nat_is_not_said_to_see_clients():
    rows = {row["name"]: row for row in json.loads(in_new_host("server_behind_source_nat")[1])["namespaces"]}
    assert "client-address" in rows["host"]["findings"]
    assert rows["server"]["app_sees"] == ["unknown"]


def hanging_pod():
    with Host() as host:
        host.add_pod("hangs", app_ports=(15000, 9901, 19000))  # doctor waits 10 s for each of Envoy's admin ports
        host.add_pod("healthy")
        doctor_all("--timeout=15", "-o", "json")


@pytest.mark.long
def test_a_pod_that_hangs_is_unknown():
    code, out = in_new_host("hanging_pod")
    rows = {row["name"]: (row["state"], row["reason"]) for row in json.loads(out)["namespaces"]}
    assert (code, rows["hangs"], rows["healthy"]) == (3, ("unknown", "timed out after 15 s"), ("ok", ""))


def node_snapshot():
    doctor_all("--for-kubectl=node,0123", "--snapshots")


@pytest.mark.slow
def test_a_job_answers_for_every_subject():
    entries, other_output = wire.parse_log(in_new_host("node_snapshot")[1])
    assert (other_output, entries["node"].checkup) == ("", Checkup())
    assert parse_snapshot(wire.decompress(entries["node"].snapshot), "").network.link("lo")
    assert "no process of the pod" in entries["0123"].checkup.failure
