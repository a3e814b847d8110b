"""The router on which the guides for hosts are followed."""

from meshnet.core.kernel import links
from tests.fake_engine import container
from tests.netns.guides.guide_reader import NamespaceReader
from tests.netns.rigging.home import ISP, LAN, RELAY, SERVER, WAN
from tests.netns.rigging.pods import GUEST, GUEST_POD

MAC = "02:42:00:00:00:01"
LAPTOP = {4: "192.168.1.20", 6: "fd00:1::20"}
GAME_SERVER = {4: "192.168.1.30", 6: "fd00:1::30"}


class Router(NamespaceReader):
    """A router with a LAN, a SOCKS server and a web server. Only the SOCKS server can look up example.com."""

    def __init__(self, stack, folder, bridge="lan0"):
        super().__init__(stack, folder)
        network = self.network
        self.router, laptop, internet = map(self.add_host, ("", "laptop", "outside"))
        game_server = network.add_host()
        network.add_bridge(self.router, bridge, LAN, {"a": (laptop, LAPTOP), "b": (game_server, GAME_SERVER)})
        network.connect("wan0", (self.router, WAN), (internet, ISP))
        network.route(self.router, via=ISP)
        network.route(internet, via=WAN)
        for addresses in (SERVER, RELAY):
            network.assign(internet, "lo", addresses)
        self.serve(internet, SERVER, 80)
        self.serve(game_server, GAME_SERVER, 27015)
        ssh = self.socket(self.router, WAN[4])
        ssh.bind((WAN[4], 22))
        ssh.listen()
        self.save("/etc/hosts", f"{SERVER[4]} example.com\n", "outside")
        self.start_server(f"microsocks -i {RELAY[4]} -b {RELAY[4]}", 1080, "outside")


def add_container(reader, docker, name):
    """Attach a container to a bridge of the reader's host. It is also a host of the reader, under its name."""
    guest = reader.add_host(name)
    reader.network.add_bridge(reader.hosts[""], f"br-{name}", GUEST_POD, {"veth0": (guest, GUEST)})
    links.set_mac_address(guest, "eth0", MAC)
    process = reader.spawn("sleep infinity", name)
    docker.has(container(name, process.pid, mac=MAC))
    return guest
