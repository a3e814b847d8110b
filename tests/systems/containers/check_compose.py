"""Run the guide's compose.yaml files with meshnet's image. Only the application's image and command are replaced."""

import itertools
import json
import os
import re
import sys
import textwrap
from pathlib import Path

import pytest

from tests.netns.rigging.pods import CLIENT, ELSEWHERE, REMOTE
from tests.running import run_command
from tests.systems.containers.rig import HOST, IMAGE, PORT
from tests.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
CASES = list(itertools.product((4, 6), ("tcp", "udp")))
SENDER = {4: "203.0.113.7", 6: "2001:db8:1::7"}
BUILD = """import cluster_build as build, cluster_patch
build.SHARE.mkdir(parents=True, exist_ok=True)
is_built = any(build.archive_path(name).exists() for name in (build.MESHNET, build.DEFAULT_IMAGE))
cluster_patch.patch_meshnet_image() if is_built else build.build_meshnet_image()
print(build.MESHNET, build.archive_path(build.MESHNET))
"""
HAPROXY = f"""defaults
    timeout connect 5s
    timeout client 5s
    timeout server 5s
listen four
    bind {CLIENT[4]}:{PORT}
    server box {HOST[4]}:7001 send-proxy source {SENDER[4]}
listen six
    bind [{CLIENT[6]}]:{PORT}
    server box [{HOST[6]}]:7001 send-proxy-v2 source [{SENDER[6]}]
"""
DATAGRAM = """import socket, sys
sender, host, client = sys.argv[1:]
family = socket.AF_INET6 if ":" in host else socket.AF_INET
body = socket.inet_pton(family, client) + socket.inet_pton(family, host) + bytes([156, 64, 27, 88])
header = b"\\r\\n\\r\\n\\0\\r\\nQUIT\\n\\x21" + bytes([0x22 if ":" in host else 0x12, 0, len(body)]) + body
with socket.socket(family, socket.SOCK_DGRAM) as sock:
    sock.settimeout(1)
    sock.bind((sender, 0))
    sock.sendto(header + b"hello", (host, 7001))
    print(sock.recv(999).split()[0].decode())
"""
OTHER_SPEC = "{apiVersion: meshnet/v1, kind: Host, name: other, rules: [{from: {users: [4242]}, action: reject}]}"
COUNTERS = """table inet leaks {
    counter leaked {}
    counter resolved {}
    chain input {
        type filter hook input priority 0
        th dport 7009 counter name leaked
        udp dport 53 counter name resolved
    }
}
"""


@pytest.fixture(scope="module")
def meshnet_image():
    """The name and archive of this checkout's image. The build is shared with the test cluster."""
    environment = {"MESHNET_CLUSTER_TAG": "compose", **os.environ}
    argv, directory = [sys.executable, "-c", BUILD], ROOT / "tests/systems"
    result = run_command(argv, cwd=directory, env=environment, timeout=3000, check=True)
    return result.stdout.split()[-2:]


def start(machine, meshnet_image, example, command):
    """Start an example, and return a function that runs Compose for it."""
    name, archive = meshnet_image
    machine.start_engine()
    machine.run(f"docker load -i {archive}; docker tag {name} meshnet")
    machine.write("app.json", json.dumps({"services": {"app": {"image": IMAGE, "command": command, "init": True}}}))
    program = f"docker-compose -p app -f {ROOT}/docs/compose/{example}/compose.yaml -f app.json"
    machine.run("meshnet apply -", text=OTHER_SPEC)
    machine.run(f"{program} up -d")
    return lambda arguments: machine.run(f"{program} {arguments} 2>&1")


def disruptions(machine, compose, proxies):
    yield "start"
    assert "other" in machine.meshnet("status").stdout
    assert "table inet meshnet" in machine.run("nft list ruleset")  # the image's nft may be newer
    compose("restart --no-deps app")
    yield "restart of the application"
    compose(f"restart --no-deps {proxies}")
    yield "restart of meshnet"
    machine.restart_engine()
    yield "restart of the engine"
    machine.stop_engine()
    machine.run("meshnet remove; rm -rf /run/meshnet /run/egress")
    machine.start_engine()
    yield "reboot"


def eventually(ask, expected, compose, event):
    try:
        wait_until(lambda: ask() == expected, seconds=40)
    except AssertionError:
        pytest.fail(f"after the {event}: {ask()} instead of {expected}\n{compose('ps -a')}\n{compose('logs')}")


def test_unwrap(machine, meshnet_image):
    machine.run(f"ip address add {SENDER[6]} dev lo nodad; ip address add {ELSEWHERE[6]} dev lo nodad", machine.client)
    machine.write("haproxy.cfg", HAPROXY)
    machine.write("datagram.py", DATAGRAM)
    machine.start("haproxy -f haproxy.cfg", machine.client)
    compose = start(machine, meshnet_image, "unwrap", ["peer", "serve", str(PORT)])

    def datagram(sender, family):
        command = f"python datagram.py {sender[family]} {HOST[family]} {ELSEWHERE[family]}"
        return machine.try_run(command, machine.client).stdout.strip()

    def ask():
        streams = [machine.ask("tcp", CLIENT[family], source=ELSEWHERE[family]) for family in (4, 6)]
        return streams + [datagram(SENDER, family) for family in (4, 6)]

    for event in disruptions(machine, compose, "unwrap-tcp unwrap-udp"):
        eventually(ask, [ELSEWHERE[4], ELSEWHERE[6]] * 2, compose, event)
    assert [datagram(CLIENT, family) for family in (4, 6)] == ["", ""]


def test_egress(machine, meshnet_image):
    """The application sends to a forbidden address from its first moment."""
    machine.run("nft -f -", machine.client, COUNTERS)
    # Limit only echo requests. The floods would use up the ICMP errors, and a rejected datagram would time out.
    machine.run("sysctl -qw net.ipv4.icmp_ratemask=256 net.ipv6.icmp.ratemask=128")
    machine.serve()
    floods = "".join(f"peer flood {CLIENT[family]} 7009 & peer ask tcp {CLIENT[family]} 7009 & " for family in (4, 6))
    compose = start(machine, meshnet_image, "egress", ["sh", "-c", f"{floods} echo started; exec sleep 9999"])

    def count(name):
        return int(machine.run(f"nft list counter inet leaks {name}", machine.client).split("packets")[1].split()[0])

    def ask():
        run = "docker exec app-app-1 peer ask {} {} {}"
        return [
            machine.try_run(run.format(transport, REMOTE[family], PORT)).stdout.strip() for family, transport in CASES
        ]

    expected = [HOST[4], "refused", HOST[6], "refused"]
    for starts, event in zip((1, 2, 2, 3, 4), disruptions(machine, compose, "proxy"), strict=True):
        eventually(lambda: compose("logs app").count("started"), starts, compose, event)
        eventually(ask, expected, compose, event)
        assert count("leaked") == 0, event
    machine.try_run("docker exec app-app-1 nslookup example.org")
    assert count("resolved")
    assert all(address in compose("logs proxy") for address in REMOTE.values())
    compose("kill proxy")
    assert set(ask()) == {"refused"}
    machine.run(f"meshnet remove --name egress; docker exec app-app-1 peer ask udp {CLIENT[4]} 7009")
    assert count("leaked")  # the counter works


def test_one_service_through_socks(machine):
    """The guide's recipe. The service connects as it starts, so a late rule would show."""
    guide = (ROOT / "docs/guides/containers.md").read_text()
    compose = textwrap.dedent(re.findall(r"(?ms)^ *```yaml\n(.*?)^ *```$", guide)[0])
    spec = (ROOT / "docs/examples/web.yaml").read_text()
    networks = compose[compose.index("\nnetworks:") :]
    service = {"image": IMAGE, "init": True, "command": f"sh -c 'peer ask tcp {REMOTE[4]} {PORT}; sleep 600'"}
    services = {"web": service | {"networks": ["web"]}, "other": service}
    machine.start_engine()
    machine.serve()
    machine.start(f"microsocks -i {CLIENT[4]} -b {CLIENT[4]}", machine.client)
    machine.compose("create", f"services: {json.dumps(services)}\n{networks}")
    bridge = re.search(r"([0-9.]+) as\s+`local_ip`", guide)[1]
    settings = (ROOT / "docs/proxies/redsocks.conf").read_text()
    machine.write("redsocks.conf", settings.replace("127.0.0.1", bridge).replace("198.51.100.7", CLIENT[4]))
    machine.start("redsocks -c redsocks.conf")
    wait_until(lambda: machine.run("ss -Hltn sport = :12345"))
    machine.run("meshnet apply -", text=spec)

    def seen(name):
        return machine.compose(f"logs --no-log-prefix {name}").split()

    for count, command in enumerate(("start", "restart", "restart"), 1):
        machine.compose(command)
        wait_until(lambda count=count: len(seen("web")) == len(seen("other")) == count)
    assert (set(seen("web")), set(seen("other"))) == ({CLIENT[4]}, {HOST[4]})
    machine.run("ip addr add 169.254.7.7/32 dev lo", machine.client)
    link_local = [machine.compose(f"exec -T {name} peer ask tcp 169.254.7.7 {PORT}") for name in services]
    assert link_local == ["refused", HOST[4]]
