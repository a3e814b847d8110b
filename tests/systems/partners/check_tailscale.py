"""Follow the guides on a router that runs tailscaled, in each of its firewall modes.

The outside host is the tailnet's other node. It also runs testcontrol, the control server and relay of Tailscale's own
tests, so no account is needed.
"""

import re
import signal

import pytest

from tests.netns.guides.guide_reader import Section
from tests.netns.guides.router import LAPTOP, add_container
from tests.netns.rigging.home import ISP, LOOPBACK, SERVER, WAN
from tests.netns.rigging.sockets import TCP, UDP
from tests.waiting import wait_until

PARTNERS = ("tailscale", "tailscaled", "testcontrol")
CONTROL = "10.99.0.1"  # with a public address, a second login insists on HTTPS
CONTROL_PORT = 9911
PEER = "100.64.0.1"
OWN = "100.64.0.2"
ALICE = 4242
ENVIRONMENT = "TS_LOGS_DIR=/run/home TS_DISABLE_PORTMAPPER=1"
TAILSCALED = "tailscaled --no-logs-no-support --statedir=/run/home/state --port=41641"


class Tailnet:
    def __init__(self, reader, mode):
        self._reader = reader
        self._mode = mode
        self._start_control_server()
        self._join("outside")
        self._daemon = self._join("")
        self._await_peer()

    def restart(self):
        """Restart the router's tailscaled, which then logs in and writes its rules again."""
        self._reader.stop(self._daemon, signal.SIGTERM)
        self._daemon = self._join("")
        self._await_peer()

    def _start_control_server(self):
        """Start testcontrol, and forward its ports, because it listens only on localhost."""
        reader = self._reader
        control = reader.start_server("testcontrol", CONTROL_PORT, "outside")
        relay_port = re.search(r"DERP httpsrv listener: \S+:(\d+)", control.log.read_text())[1]
        reader.output(f"ip address add {CONTROL} dev lo", "outside")
        path = reader.folder / "relay"
        reader.spawn(f"socat TCP-LISTEN:{CONTROL_PORT},bind={CONTROL},fork TCP:127.0.0.1:{CONTROL_PORT}", "outside")
        reader.spawn(f"socat UNIX-LISTEN:{path},fork TCP:127.0.0.1:{relay_port}", "outside")
        reader.start_server(f"socat TCP-LISTEN:{relay_port},bind=127.0.0.1,fork UNIX:{path}", relay_port)

    def _join(self, host):
        reader = self._reader
        daemon = reader.spawn(f"{ENVIRONMENT} TS_DEBUG_FIREWALL_MODE={self._mode} {TAILSCALED}", host)
        wait_until(lambda: "tailscaled.sock" in reader.output("ss -Hlx", host), process=daemon)
        reader.output(f"tailscale up --login-server=http://{CONTROL}:{CONTROL_PORT} --timeout=60s", host)
        return daemon

    def _await_peer(self):
        wait_until(lambda: self._reader.shell(f"tailscale ping --tsmp -c 1 --timeout=2s {PEER}").returncode == 0)
        wait_until(lambda: "100.64.0.0/10" in self._reader.output("nft list chain ip filter ts-input"))
        has_iptables_rules = "managed by iptables-nft" in self._reader.output("nft list chain ip filter ts-forward")
        assert has_iptables_rules == (self._mode == "iptables")


@pytest.fixture(params=["iptables", "nftables"])
def tailnet(request, reader):
    net = Tailnet(reader, request.param)
    reader.serve(reader.hosts["outside"], {4: PEER}, 80)
    yield net
    assert "meshnet" not in reader.output("nft list ruleset").lower()


def test_a_server_sees_the_clients_of_a_vps(reader, tailnet, docker):
    def visit():
        return {family: reader.ask(reader.hosts["laptop"], address, 25) for family, address in ISP.items()}

    section = Section("vps", "Through Tailscale", reader)
    reader.serve(add_container(reader, docker, "mail"), LOOPBACK, 25)
    section.follow("On the VPS", "outside")
    reader.start_server(section.code("sudo haproxy"), 25, "outside")
    section.follow("On the server")
    assert visit() == LAPTOP
    tailnet.restart()
    wait_until(lambda: reader.output("ss -Hltn sport = 2525"))
    assert visit() == LAPTOP
    reader.interrupt(signal.SIGINT)


@pytest.mark.parametrize("backend", ["nftables", "iptables-nft"])
def test_a_restricted_user_reaches_magic_dns_and_a_peer(reader, tailnet, backend):
    def check():
        wait_until(lambda: reader.shell("meshnet status --strict").returncode == 0)
        assert "status: " in reader.output("sudo -u alice dig +tries=1 @100.100.100.100 example.net")
        for kind in (TCP, UDP):
            assert reader.ask(reader.router, PEER, 80, kind, uid=ALICE) == OWN
        assert reader.shell(f"sudo -u alice curl -sSf http://{SERVER[4]}/").returncode in (7, 56)

    command = f"meshnet up --from-user alice --allow example.com,{PEER} --log log.json"
    reader.leave_running(f"{command} --backend {backend}", ["ready"], "")
    check()
    tailnet.restart()
    check()
    reader.output("meshnet verify")
    reader.interrupt(signal.SIGINT)
    assert reader.ask(reader.router, SERVER[4], 80, uid=ALICE) == WAN[4]


def test_a_gateway_leaves_tailscaled_alone(reader, tailnet):
    section = Section("gateway", "Intercept the clients", reader)
    section.follow("Write a")
    assert "src_valid_mark" in reader.output("meshnet apply gateway.yaml")
    tailnet.restart()  # no proxy listens yet, so an intercepted login would fail
    reader.output("sysctl -w net.ipv4.conf.all.src_valid_mark=0")
    section.follow("Start the proxy")
    assert reader.ask(reader.hosts["laptop"], SERVER[4], 80) == LAPTOP[4]
    assert reader.ask(reader.router, PEER, 80, uid=ALICE) == OWN
    for command in ("status --strict", "verify", "doctor"):
        reader.output(f"meshnet {command}")
    section.follow("To undo it")


@pytest.mark.usefixtures("tailnet")
def test_run_reaches_a_peer_and_the_internet(reader):
    assert reader.output(f"meshnet run -- curl -sS http://{PEER}/ http://{SERVER[4]}/") == OWN + WAN[4]
