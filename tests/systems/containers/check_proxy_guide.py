"""Follow the first half of containers.md section by section, with Docker and Compose.

A step, block or command that a test neither runs nor skips with a reason fails it.
"""

import json
import re
import shutil
import signal

import pytest

from tests.netns.guides.guide_reader import SUDO, WITH_SIGINT, Reader, Section, headings_with_steps
from tests.netns.rigging.home import RELAY, SERVER
from tests.netns.rigging.pages import DOCS, page
from tests.prerequisites import needs
from tests.systems.containers.rig import HOST, IMAGE, TOOLS

GUIDE = "container-proxy"
RESOLVER = "203.0.113.53"
WEB_SERVER = """import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{self.client_address[0]}\\n".encode())
http.server.socketserver.ThreadingTCPServer(("", 80), Handler).serve_forever()
"""


class DockerHost(Reader):
    """A host with a Compose project. Outside are a web server, and a SOCKS server that can look up example.com."""

    def __init__(self, machine):
        super().__init__()
        needs("microsocks", "dnsmasq", "redsocks")
        self.machine, self.hosts = machine, {"": machine.host, "outside": machine.client}
        self.save("bin/sudo", SUDO)
        self.output("chmod +x bin/sudo; mkdir -p ~/.docker/cli-plugins")
        self.output(f"ln -s {TOOLS}/bin/docker-compose ~/.docker/cli-plugins")
        machine.start_engine()
        service = {"image": IMAGE, "init": True, "volumes": [f"{shutil.which('busybox')}:/bin/wget:ro"]}
        self.save("compose.yaml", json.dumps({"name": "app", "services": {"web": service}}))

        for address in (RELAY[4], SERVER[4], RESOLVER):
            self.output(f"ip address replace {address} dev lo", "outside")
        self.save("web_server.py", WEB_SERVER)
        self.start_server("python web_server.py", 80, "outside")
        self.save("hosts", f"{SERVER[4]} example.com github.com\n")
        socks = f"mount --bind hosts /etc/hosts && exec microsocks -i {RELAY[4]} -b {RELAY[4]}"
        self.start_server(f"unshare -m sh -c '{socks}'", 1080, "outside")

    def shell(self, command, host="", text=""):
        return self.machine.try_run(f"exec 2>&1; {command}", self.hosts[host], text)

    def spawn(self, command, host=""):
        return self.machine.start(f"{WITH_SIGINT} {command}", self.hosts[host])

    def stop(self, process, number):
        return self.machine.stop(process, number)

    def fetch(self, name):
        """Return the address that the web server sees for the service, or None if the request fails."""
        result = self.shell(f"docker compose exec web wget -qO- http://{name}/")
        return None if result.returncode else result.stdout.strip()


def own_network(reader, section):
    section.follow("Give the service")
    section.follow("Start meshnet")
    section.follow("Start the service")
    section.follow("Check the result")
    reader.output("docker compose down; docker compose up -d")
    assert reader.fetch("example.com") == RELAY[4]
    section.follow("To undo it")
    assert reader.fetch(SERVER[4]) == HOST[4]

    command = re.search(r"\$ (sudo meshnet up .*)", page(GUIDE))[1]
    reader.type(f"{command} {section.code('--allow')}", ["ready"])
    assert [reader.fetch(name) for name in ("github.com", "example.com", SERVER[4])] == [RELAY[4], None, None]
    reader.type(None, [])


def shared_network(reader, section):
    reader.output("docker compose up -d")
    reader.type(section.code("sudo meshnet up"), ["ready"])
    assert reader.fetch(SERVER[4]) == HOST[4]
    reader.type("sudo meshnet status", [f"busiest: {SERVER[4]} (1)"])  # masquerading shows the same address
    reader.type(None, [])
    assert "1 of 1 scenarios as expected" in section.run("sudo meshnet lab run")


def own_proxy(reader, section):
    dnsmasq = f"dnsmasq -k -C /dev/null -R -h --pid-file= -u root --address=/example.com/{SERVER[4]} --local=/#/"
    reader.start_server(dnsmasq, 53, "outside")
    Section(GUIDE, "Send a container through a proxy", reader).follow("Give the service")
    reader.output(f"meshnet apply {DOCS}/examples/web.yaml; docker compose up -d")
    assert reader.fetch("example.com") is None
    bridge = re.search(r"([0-9.]+) as\s+`local_ip`", page(GUIDE))[1]
    reader.save("redsocks.conf", (DOCS / "proxies/redsocks.conf").read_text().replace("127.0.0.1", bridge))
    redsocks = reader.start_server(section.code("redsocks -c"), 12345)
    assert reader.fetch("example.com") == RELAY[4]
    report = section.run("sudo meshnet doctor")
    assert "proxied :12345" in report and "no problem found" in report
    assert "no problem found" in reader.output("meshnet doctor")
    reader.output("meshnet remove --name web")
    reader.stop(redsocks, signal.SIGTERM)
    assert reader.fetch("example.com") == HOST[4]
    section.skip("meshnet remove --name egress", "check_compose.py runs it, with that compose.yaml")


WALKTHROUGHS = {
    "Send a container through a proxy": own_network,
    "On a shared network": shared_network,
    "With a transparent proxy of your own": own_proxy,
}


def test_every_section_with_steps_has_a_walkthrough():
    assert set(WALKTHROUGHS) == set(headings_with_steps(GUIDE))


@pytest.mark.parametrize("heading", WALKTHROUGHS)
def test_the_steps_work_and_can_be_undone(machine, heading):
    reader = DockerHost(machine)
    section = Section(GUIDE, heading, reader)
    WALKTHROUGHS[heading](reader, section)
    assert not section.remaining
    assert "meshnet" not in reader.output("nft list ruleset").lower()
