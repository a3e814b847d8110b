"""Follow proxy.md with sing-box as the upstream, and gateway.md with sing-box as the transparent proxy."""

import json
import signal

import pytest

from tests.netns.guides.guide_reader import Section
from tests.netns.guides.router import LAPTOP
from tests.netns.rigging.home import LOOPBACK, RELAY, SERVER, WAN
from tests.netns.rigging.pages import block
from tests.netns.rigging.sockets import TCP, UDP
from tests.waiting import wait_until

PARTNERS = ("sing-box",)


def start(reader, inbounds, outbound, command="./proxy"):
    reader.save("config.json", json.dumps({"inbounds": inbounds, "outbounds": [outbound]}))
    # The proxy's user may be unable to enter the folder of the original.
    reader.output('cp "$(command -v sing-box)" proxy')
    process = reader.spawn(f"{command} run")
    wait_until(lambda: "sing-box started" in process.log.read_text(), process=process)
    return process


@pytest.mark.parametrize("reader", ["br-lan"], indirect=True)
def test_as_the_upstream_of_a_lan(reader):
    section = Section("proxy", "Start it", reader)
    inbounds = [{"type": "mixed", "listen": LOOPBACK[4], "listen_port": 1080}]
    sing_box = start(reader, inbounds, {"type": "socks", "server": RELAY[4], "server_port": 1080})
    section.follow("Say whose traffic")
    section.follow("Check the result")
    reader.stop(sing_box, signal.SIGTERM)
    assert reader.shell(f"curl -sSf http://{SERVER[4]}/", "laptop").returncode != 0
    start(reader, inbounds, {"type": "direct"})
    wait_until(lambda: reader.shell(f"curl -sSf http://{SERVER[4]}/", "laptop").stdout == WAN[4])
    for family, address in SERVER.items():
        assert reader.ask(reader.hosts["laptop"], address, 80, UDP) == WAN[family]
    reader.interrupt(signal.SIGINT)
    assert reader.ask(reader.hosts["laptop"], SERVER[4], 80) == LAPTOP[4]


def test_as_the_transparent_proxy_of_a_gateway(reader):
    command = Section("proxies", "A proxy that isn't in the table").code("sudo setpriv")
    inbounds = [{"type": "tproxy", "listen": address, "listen_port": 15001} for address in LOOPBACK.values()]
    spec = block("gateway", "yaml").replace(", originalSource: true", "").replace("transport: tcp", "transport: all")
    reader.save("gateway.yaml", spec)
    sing_box = start(reader, inbounds, {"type": "direct"}, command)
    reader.output("meshnet apply gateway.yaml")
    for family, address in SERVER.items():
        for kind in (TCP, UDP):
            assert reader.ask(reader.hosts["laptop"], address, 80, kind) == WAN[family]
    assert "no problem found" in reader.output("meshnet doctor")

    reader.stop(sing_box, signal.SIGTERM)
    start(reader, inbounds, {"type": "direct"}, command.replace(",+net_bind_service", ""))
    with pytest.raises(TimeoutError):
        reader.ask(reader.hosts["laptop"], SERVER[4], 80, UDP)
    assert "lacks NET_BIND_SERVICE" in " ".join(reader.output("meshnet doctor # exits with 1").split())
