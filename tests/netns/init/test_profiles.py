"""Check each row in docs/background/profiles.md and kept_for_istio.md with real packets."""

from __future__ import annotations

import re
import shlex
import socket
import struct
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.netns.rigging.commands import meshnet_init
from tests.netns.rigging.landing import ADDRESSES, connect_from
from tests.netns.rigging.pods import CLIENT, INET, POD, SECOND_CLIENT, SECOND_POD
from tests.netns.rigging.shell import run

if TYPE_CHECKING:
    from meshnet.core.kernel.netns import Namespace
    from tests.netns.rigging.landing import Listeners
    from tests.netns.rigging.pods import Pod

PAGE = Path(__file__).resolve().parents[3] / "docs" / "background" / "profiles.md"
TABLES = PAGE.read_text() + Path(__file__).with_name("kept_for_istio.md").read_text()
ROW = re.compile(r"^\| `(?P<flags>[^`]+)` \| (?P<packet>[^|]+) \| (?P<istio>[^|]+) \| (?P<meshnet>[^|]+) \|", re.M)
PACKET = re.compile(
    r"(?P<origin>\w+)(?: uid (?P<uid>\d+))?(?: gid (?P<gid>\d+))?(?: mark (?P<mark>\w+))?(?: as (?P<source>\w+))?"
    r" -> (?P<to>[\w.]+):(?P<port>\d+)"
)
ROWS = [match.groupdict() for match in ROW.finditer(TABLES)]
PROFILES = ("istio", "meshnet")


@pytest.fixture(params=["nft", "legacy", "native"])
def variant(request: pytest.FixtureRequest) -> str:
    return request.param


def init(pod: Pod, profile: str, variant: str, *args: str, dual_stack: bool = True) -> None:
    backend = ("--native-nftables",) if variant == "native" else ("--force-iptables-binary", variant)
    options = ("--profile", profile, *backend, *(["--dual-stack"] if dual_stack else []))
    result = meshnet_init("--network-namespace", pod.name, *options, *args)
    assert result.code == 0, result.err


def foreign_tool(variant: str) -> str:
    """Return the iptables command that the tests use to add foreign rules."""
    return f"iptables-{'nft' if variant == 'native' else variant}"


def test_all_table_rows_are_parsed() -> None:
    assert len(ROWS) == TABLES.count("\n| `") >= 15


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row['flags']} {row['packet']}")
def test_profiles_behave_as_documented(pod: Pod, listeners: Listeners, variant: str, row: dict[str, str]) -> None:
    packet = PACKET.fullmatch(row["packet"])
    assert packet, f"not a packet: {row['packet']}"
    namespaces: dict[str, Namespace] = {"client": pod.client, "pod": pod.pod}
    if "guest" in row["packet"]:
        namespaces["guest"] = pod.add_guest()
    for profile in PROFILES:
        init(pod, profile, variant, *shlex.split(row["flags"]))
        for family in (4,) if packet["to"] not in ADDRESSES else (4, 6):
            outcome, _ = connect_from(
                namespaces[packet["origin"]],
                family,
                ADDRESSES[packet["to"]][family] if packet["to"] in ADDRESSES else packet["to"],
                int(packet["port"]),
                uid=int(packet["uid"] or 0),
                gid=int(packet["gid"] or 0),
                mark=int(packet["mark"] or "0", 0),
                source=ADDRESSES[packet["source"]][family] if packet["source"] else "",
            )
            expected = row[profile].strip()
            agrees = outcome != expected.removeprefix("not ") if expected.startswith("not ") else outcome == expected
            assert agrees, f"{profile}, IPv{family}: got {outcome}, but the page lists {expected}"


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.parametrize("family", [4, 6])
def test_existing_connection_survives_only_with_the_meshnet_profile(
    pod: Pod, variant: str, profile: str, family: int
) -> None:
    with pod.pod.entered():
        listener = socket.create_server(("", 80), family=INET[family])
        proxy = socket.create_server(("", 15006), family=INET[family])
    with pod.client.entered():
        client = socket.create_connection((POD[family], 80), timeout=3)
    with listener, proxy, client:
        accepted, _ = listener.accept()
        with accepted:
            init(pod, profile, variant, "-b", "*")
            accepted.settimeout(1)
            client.settimeout(1)
            try:
                client.sendall(b"still there?")
                survived = accepted.recv(64) == b"still there?"
            except (TimeoutError, ConnectionError):
                survived = False
    assert survived is (profile == "meshnet")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("profile", PROFILES)
def test_foreign_marks_survive_only_with_the_meshnet_profile(
    pod: Pod, listeners: Listeners, variant: str, profile: str
) -> None:
    """A network plugin marks inbound packets before meshnet's rules run, and checks its mark afterwards."""
    tool = foreign_tool(variant)
    args = ("-p", "tcp", "-j", "MARK", "--set-xmark", "0x40000/0xff0000")
    if variant == "native":  # at equal priority, the hook registered last runs first
        init(pod, profile, variant, "-b", "*", "-m", "TPROXY")
    run(pod.pod, tool, "-t", "mangle", "-A", "PREROUTING", *args)
    run(pod.pod, tool, "-A", "INPUT", "-i", "eth0", "-p", "tcp", "-m", "mark", "--mark", "0x40000/0xff0000")
    if variant != "native":
        init(pod, profile, variant, "-b", "*", "-m", "TPROXY")
    if profile == "meshnet" and variant != "native":  # meshnet inserts its rule first, so move the plugin's before it
        run(pod.pod, tool, "-t", "mangle", "-D", "PREROUTING", "2")
        run(pod.pod, tool, "-t", "mangle", "-I", "PREROUTING", "1", *args)
    assert connect_from(pod.client, 4, POD[4], 80)[0] == "inbound-proxy"
    (line,) = [line for line in run(pod.pod, f"{tool}-save", "-c").splitlines() if "-A INPUT -i eth0" in line]
    assert (int(line[1:].partition(":")[0]) > 0) is (profile == "meshnet"), line


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("profile", PROFILES)
def test_ipv6_without_the_dual_stack_flag(pod: Pod, listeners: Listeners, variant: str, profile: str) -> None:
    init(pod, profile, variant, "-b", "*", dual_stack=False)
    assert connect_from(pod.client, 4, POD[4], 80)[0] == "inbound-proxy"
    assert connect_from(pod.client, 6, POD[6], 80)[0] == ("application" if profile == "istio" else "inbound-proxy")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("profile", PROFILES)
def test_invalid_packets_of_an_excluded_interface(pod: Pod, variant: str, profile: str) -> None:
    """Send a SYN+FIN segment, which conntrack considers invalid, and check whether it reaches INPUT."""
    pod.add_second_network()
    init(pod, profile, variant, "-b", "*", "--drop-invalid", "-c", "eth1")
    run(pod.pod, foreign_tool(variant), "-A", "INPUT", "-i", "eth1", "-p", "tcp", "--dport", "7777")
    tcp = struct.pack("!HHIIBBHHH", 4444, 7777, 1, 0, 5 << 4, 0x03, 1024, 0, 0)
    addresses = socket.inet_aton(SECOND_CLIENT[4]) + socket.inet_aton(SECOND_POD[4])
    tcp = tcp[:16] + struct.pack("!H", _checksum(addresses + struct.pack("!BBH", 0, 6, len(tcp)) + tcp)) + tcp[18:]
    with pod.client.entered(), socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.bind((SECOND_CLIENT[4], 0))
        raw.sendto(tcp, (SECOND_POD[4], 0))
    assert CLIENT[4] != SECOND_CLIENT[4]
    (line,) = [
        line for line in run(pod.pod, f"{foreign_tool(variant)}-save", "-c").splitlines() if "--dport 7777" in line
    ]
    assert (int(line[1:].partition(":")[0]) > 0) is (profile == "meshnet"), line


def _checksum(data: bytes) -> int:
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total & 0xFFFF) + (total >> 16)
    return ~(total + (total >> 16)) & 0xFFFF
