"""``meshnet trace`` reports the kernel's real path with both iptables variants, and leaves nothing behind."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cli.main import run_command_line
from meshnet.core.kernel.netfilter.tracing import Tracer
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.reconciler.session import Session
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.probe.trace import watch_packets
from tests.netns.rigging.landing import connect_from
from tests.netns.rigging.pods import CLIENT, POD, REMOTE
from tests.netns.rigging.servers import Servers
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import pod_spec

if TYPE_CHECKING:
    from pathlib import Path

    from tests.netns.rigging.pods import Pod

LOGGER = "/proc/sys/net/netfilter/nf_log/2"
RULES = """\
*mangle
:PREROUTING ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
:INNER - [0:0]
-A PREROUTING -i eth0 -p tcp -j MARK --set-xmark 0x7/0xffffffff
-A PREROUTING -p tcp -m mark --mark 0x7 -j RETURN
-A OUTPUT -m owner --uid-owner 1000 -j INNER
-A OUTPUT -m mark --mark 0x5 -j ACCEPT
-A INNER -p udp -j RETURN
-A INNER -p tcp -j MARK --set-xmark 0x5/0xffffffff
COMMIT
*nat
:PREROUTING ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
-A PREROUTING -p tcp -m tcp --dport 80 -j REDIRECT --to-ports 15006
-A OUTPUT -p tcp -m owner --uid-owner 1000 -j REDIRECT --to-ports 15001
COMMIT
"""


@pytest.fixture(params=["nft", "legacy"])
def variant(request: pytest.FixtureRequest) -> str:
    return request.param


def load(pod: Pod, variant: str) -> None:
    for tool in ("iptables", "ip6tables"):
        run(pod.pod, f"{tool}-{variant}-restore", text=RULES)


def rule_snapshot(pod: Pod) -> dict[str, str]:
    """Return the pod's rules, tables and logger. Routing is omitted because IPv6 routes change on their own."""
    rules = {key: text for key, text in snapshot(pod.pod).items() if "nft" in key or "legacy" in key}
    return rules | {"logger": run(pod.pod, "cat", LOGGER)}


def run_trace(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, Any]:
    code = run_command_line(["trace", *args, "-o", "json"])
    return code, json.loads(capsys.readouterr().out)


def locations(matched: list[dict[str, Any]]) -> list[str]:
    return [f"{rule['table']} {rule['chain']} {rule['number']}" for rule in matched]


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
def test_outbound_packet(pod: Pod, variant: str, family: int, capsys: pytest.CaptureFixture[str]) -> None:
    load(pod, variant)
    before = rule_snapshot(pod)
    args = ("--netns", pod.name, "--out", "--uid", "1000", "--dst", REMOTE[family], "--dport", "443")
    _, report = run_trace(capsys, *args)
    assert (report["agree"], report["result"]) == (True, "outbound-proxy"), report
    assert locations(report["real"]) == [
        "mangle OUTPUT 1",
        "mangle INNER 2",
        "mangle OUTPUT 2",
        "nat OUTPUT 1",
    ]
    assert [rule["mark"] for rule in report["real"]][1:3] == [5, 5]
    assert rule_snapshot(pod) == before


@pytest.mark.parametrize("family", [4, 6])
def test_inbound_packet(pod: Pod, variant: str, family: int, capsys: pytest.CaptureFixture[str]) -> None:
    load(pod, variant)
    args = (
        "--netns",
        pod.name,
        "--in",
        "--peer",
        pod.client.ref.text,
        "--src",
        CLIENT[family],
        "--dst",
        POD[family],
    )
    _, report = run_trace(capsys, *args, "--dport", "80")
    assert (report["agree"], report["result"]) == (True, "inbound-proxy"), report
    assert locations(report["real"]) == ["mangle PREROUTING 1", "mangle PREROUTING 2", "nat PREROUTING 1"]
    assert report["real"][1]["mark"] == 7


@pytest.mark.slow
def test_repeated_trace(pod: Pod, variant: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The first packet is unanswered, so its conntrack entry remains for two minutes."""
    load(pod, variant)
    args = ("--netns", pod.name, "--out", "--uid", "1000", "--dst", "198.51.100.7", "--dport", "443")
    for _ in range(2):
        _, report = run_trace(capsys, *args)
        assert report["agree"], report
        assert "nat OUTPUT 1" in locations(report["real"])


@pytest.mark.slow
def test_empty_tables_of_the_other_variant_are_ignored(pod: Pod, capsys: pytest.CaptureFixture[str]) -> None:
    """Listing creates them. Their "mangle:OUTPUT:policy:1" log line must not be mistaken for nft's first rule."""
    load(pod, "nft")
    for table in ("mangle", "nat"):
        run(pod.pod, "iptables-legacy", "-t", table, "-L")
    _, report = run_trace(capsys, "--netns", pod.name, "--out", "--uid", "7", "--dst", REMOTE[4])
    assert (report["agree"], report["real"]) == (True, []), report


@pytest.mark.slow
def test_undecidable_match(pod: Pod, variant: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The prediction stops at that rule, so the rest of the real path is not a mismatch."""
    rules = (
        "-A OUTPUT -p tcp -j CONNMARK --set-mark 1",
        "-A OUTPUT -m length --length 1:9 -j DROP",
    )
    run(
        pod.pod, f"iptables-{variant}-restore", text="\n".join(("*mangle", *rules, "-A OUTPUT -j ACCEPT", "COMMIT", ""))
    )
    _, report = run_trace(capsys, "--netns", pod.name, "--out", "--dst", REMOTE[4])
    assert (report["agree"], report["result"]) == (True, "undecided"), report
    assert "mangle OUTPUT 1" in locations(report["real"])


def test_long_lists(pod: Pod, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    spec = tmp_path / "pod.yaml"
    ports = ", ".join(str(port) for port in range(1001, 1601, 2))
    spec.write_text(f"apiVersion: meshnet/v1\nkind: Interception\ninbound: {{excludePorts: [{ports}]}}\n")
    assert run_command_line(["apply", str(spec), "--netns", pod.name, "--backend", "iptables-nft"]) == 0
    capsys.readouterr()
    packet_args = ("--in", "--peer", pod.client.ref.text, "--src", CLIENT[4], "--dst", POD[4])
    for port, expected in ((1003, "direct"), (1004, "inbound-proxy")):
        _, report = run_trace(capsys, "--netns", pod.name, *packet_args, "--dport", str(port))
        assert (report["agree"], report["result"]) == (True, expected), report


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "expected"), [("8,77", ["mangle OUTPUT 1"]), ("8", [])])
def test_supplementary_groups(
    pod: Pod, variant: str, groups: str, expected: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    rule = "-A OUTPUT -m owner --gid-owner 77 --suppl-groups -j ACCEPT"
    run(pod.pod, f"iptables-{variant}-restore", text=f"*mangle\n{rule}\nCOMMIT\n")
    _, report = run_trace(capsys, "--netns", pod.name, "--out", "--groups", groups, "--dst", REMOTE[4])
    assert (report["agree"], locations(report["real"])) == (True, expected), report


@pytest.mark.slow
@pytest.mark.parametrize("to", ["127.0.0.1", "::1"])
def test_connection_to_loopback_has_a_loopback_source(
    pod: Pod, variant: str, to: str, capsys: pytest.CaptureFixture[str]
) -> None:
    tool = "ip6tables" if ":" in to else "iptables"
    run(pod.pod, f"{tool}-{variant}", *f"-t mangle -A OUTPUT ! -s {to} -d {to} -j DROP".split())
    _, report = run_trace(capsys, "--netns", pod.name, "--out", "--dst", to)
    assert (report["result"], report["real"]) == ("direct", []), report


@pytest.mark.slow
def test_text_output(pod: Pod, variant: str, capsys: pytest.CaptureFixture[str]) -> None:
    load(pod, variant)
    assert (
        run_command_line(["trace", "--netns", pod.name, "--out", "--uid", "1000", "--dst", REMOTE[4], "--dport", "443"])
        == 1
    )
    out = capsys.readouterr().out
    assert "the real path matches the prediction" in out and "NOTHING LISTENS on port 15001" in out
    assert "nat OUTPUT:1" in out and "--to-ports 15001" in out


@pytest.mark.slow
def test_accepting_process_is_reported(pod: Pod, variant: str, capsys: pytest.CaptureFixture[str]) -> None:
    load(pod, variant)
    with Servers(pod.pod) as servers:
        servers.start("envoy", 1337, 15001)
        code, report = run_trace(
            capsys, "--netns", pod.name, "--out", "--uid", "1000", "--dst", REMOTE[4], "--dport", "443"
        )
    assert (code, report["refused_port"]) == (0, 0) and report["listener"].startswith("envoy (pid ")


@pytest.mark.slow
@pytest.mark.parametrize("nft_filter", ["", "tcp dport 80 tcp flags syn"])
def test_live_packets(pod: Pod, variant: str, nft_filter: str) -> None:
    load(pod, variant)
    client = threading.Timer(0.5, lambda: connect_from(pod.client, 4, POD[4], 80))
    client.start()
    packets = watch_packets(pod.pod, 4, nft_filter, parse_iptables(RULES, 4))
    try:
        packet = next(live_packet for live_packet in packets if live_packet.destination.endswith(":80"))
    finally:
        packets.close()
        client.join()
    assert (packet.source.partition(":")[0], packet.destination) == (CLIENT[4], f"{POD[4]}:80")
    assert packet.result.startswith("redirected to port")
    assert [rule.position for rule in packet.rules][:2] == [("mangle", "PREROUTING", 1), ("mangle", "PREROUTING", 2)]
    assert str(packet).count("\n") > 2
    assert "meshnet_trace" not in run(pod.pod, "nft", "list", "tables")


@pytest.mark.slow
def test_ctrl_c_leaves_nothing(pod: Pod, variant: str) -> None:
    load(pod, variant)
    before = rule_snapshot(pod)
    with pytest.raises(KeyboardInterrupt), pod.pod.entered(), Tracer(4, "tcp dport 80", "tcp dport 80"):
        assert "meshnet_trace" in run(pod.pod, "nft", "list", "tables")
        raise KeyboardInterrupt
    assert rule_snapshot(pod) == before
    assert "meshnet_trace" not in run(pod.pod, "nft", "list", "tables")


@pytest.mark.slow
def test_next_trace_cleans_up_after_a_killed_one(pod: Pod, variant: str) -> None:
    load(pod, variant)
    before = rule_snapshot(pod)
    with pod.pod.entered():
        killed = Tracer(4, "tcp dport 80", "tcp dport 80")
        killed.__enter__()
        for resource in (killed._trace_socket, killed._log_socket):
            assert resource is not None
            resource.close()
        assert rule_snapshot(pod) != before
        with Tracer(4, "tcp dport 81", "tcp dport 81"):
            pass
    assert rule_snapshot(pod) == before
    assert "meshnet_trace" not in run(pod.pod, "nft", "list", "tables")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--in", "--dst", POD[4]), "requires --peer"),
        (("--filter", "tcp dport 80"), "--filter requires --follow"),
        (("--follow", "--filter", "tcp dport 80; drop"), "invalid filter"),
        (("--follow", "--filter", "port 80"), "--filter takes a plain nft match"),
        (("--proto", "icmp"), "first packet of a TCP or UDP connection"),
    ],
)
def test_invalid_arguments(pod: Pod, args: tuple[str, ...], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["trace", "--netns", pod.name, *args]) == 2
    assert message in capsys.readouterr().err


NFT_PATHS = {
    "in": [
        "inet meshnet nat_prerouting 1",
        "inet meshnet nat_pre 1",
        "inet meshnet nat_inbound 3",
    ],
    "out": [
        "inet meshnet raw_output 1",
        "inet meshnet mangle_output 1",
        "inet meshnet nat_output 1",
        "inet meshnet nat_out 8",
    ],
}


@pytest.mark.parametrize("direction", ["in", "out"])
@pytest.mark.parametrize("family", [4, 6])
def test_nftables_backend(pod: Pod, family: int, direction: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The predicted and the real path both number only the rules of the packet's address family."""
    with Session(namespace_ref(pod.pod.ref.text), "nftables") as session:
        session.apply(pod_spec("redirect"))
    before = rule_snapshot(pod)
    packet_args = {
        "in": ("--in", "--peer", pod.client.ref.text, "--src", CLIENT[family], "--dst", POD[family], "--dport", "80"),
        "out": ("--out", "--uid", "1000", "--dst", REMOTE[family], "--dport", "443"),
    }
    _, report = run_trace(capsys, "--netns", pod.name, *packet_args[direction])
    assert (report["agree"], report["result"]) == (True, f"{direction}bound-proxy"), report
    assert locations(report["real"]) == NFT_PATHS[direction], report
    assert rule_snapshot(pod) == before


@pytest.mark.slow
def test_nftables_combined_with_iptables(pod: Pod, variant: str, capsys: pytest.CaptureFixture[str]) -> None:
    """iptables-nft is traced along with nftables, even at the same hook and priority."""
    with Session(namespace_ref(pod.pod.ref.text), "nftables") as session:
        session.apply(pod_spec("redirect"))
    if variant == "legacy":
        load(pod, variant)
        _, report = run_trace(capsys, "--netns", pod.name, "--out", "--uid", "1000", "--dst", REMOTE[4])
        assert report["agree"], report
        return
    raw = "*raw\n:OUTPUT ACCEPT [0:0]\n-A OUTPUT -m owner --uid-owner 1000 -j ACCEPT\nCOMMIT\n"
    run(pod.pod, f"iptables-{variant}-restore", text=raw)
    args = ("--netns", pod.name, "--out", "--uid", "1000", "--dst", REMOTE[4], "--dport", "443")
    _, report = run_trace(capsys, *args)
    assert locations(report["predicted"])[0] == "raw OUTPUT 1", report
    assert {*locations(report["real"])} == {*locations(report["predicted"])}
    load(pod, variant)
    _, report = run_trace(capsys, *args)
    assert report["agree"], report


@pytest.mark.slow
@pytest.mark.parametrize("order", [("nft", "legacy"), ("legacy", "nft")])
def test_both_variants_at_once(pod, order, capsys):
    ports = {"nft": 81, "legacy": 82}
    for name in order:
        rules = f"*nat\n:X -\n-A OUTPUT -j X\n-A X -p tcp --dport {ports[name]} -j REDIRECT --to-ports 90\nCOMMIT\n"
        run(pod.pod, f"iptables-{name}-restore", text=rules)
    for port, rule in (("81", "nat X 1"), ("82", "legacy nat X 1")):
        _, report = run_trace(capsys, "--netns", pod.name, "--out", "--dst", REMOTE[4], "--dport", port)
        assert report["agree"] and rule in locations(report["real"]), report
