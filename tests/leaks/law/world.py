"""The senders, addresses and attempts of the test, as plain values."""

import functools
import ipaddress
from typing import NamedTuple

FAMILIES, TRANSPORTS, PORTS, DNS_PORT = (4, 6), ("tcp", "udp"), (443, 7000, 8080), 53
WAN, VPN = "wan0", "wg0"
CGROUP, CONTAINER = "meshnet-law.slice", "app"
OTHER_PROXY_PORTS = {"tproxy": 12345, "redirect": 12346}
ZONES = ("a.test", "www.a.test", "b.test", "c.example")
MAX_ATTEMPTS = 250


class Subnet(NamedTuple):
    ipv4: str
    ipv6: str

    def host(self, number):
        return {4: f"{self.ipv4}.{number}", 6: f"{self.ipv6}::{number}"}

    @property
    def cidrs(self):
        return [f"{self.ipv4}.0/24", f"{self.ipv6}::/64"]


LINKS = {
    "br-lan": Subnet("192.168.1", "fd00:1"),
    "br-app": Subnet("10.79.0", "fd79"),
    "guest0": Subnet("192.168.2", "fd00:2"),
    WAN: Subnet("100.64.0", "2001:db8:f"),
    VPN: Subnet("10.8.0", "fd00:8"),
}
HOST, PEER = 2, 1
"""The last part of the host's address on each link, and of the other end's."""
SITES = (Subnet("203.0.113", "2001:db8:a"), Subnet("192.0.2", "2001:db8:b"), Subnet("10.77.0", "fd77"))
SERVICES = Subnet("198.51.100", "2001:db8:5")
HOST_RESOLVER, OTHER_RESOLVER, LOCAL_RESOLVER = SERVICES.host(53), SERVICES.host(54), LINKS["br-lan"].host(HOST)
FORWARD_TARGET = SERVICES.host(80)


class Upstream(NamedTuple):
    scheme: str
    address: str
    port: int

    @property
    def url(self):
        return f"{self.scheme}://{f'[{self.address}]' if ':' in self.address else self.address}:{self.port}"

    @property
    def is_local(self):
        return self.address == "127.0.0.1"


UPSTREAMS = {
    "socks": Upstream("socks5", SERVICES.host(7)[4], 1080),
    "socks6": Upstream("socks5", SERVICES.host(7)[6], 1081),
    "web": Upstream("http", SERVICES.host(8)[4], 3128),
    "near": Upstream("socks5", "127.0.0.1", 1082),
}


class Sender(NamedTuple):
    name: str
    interface: str = ""
    number: int = PEER
    uid: int = 0
    gid: int = 0
    cgroup: str = ""
    mark: int = 0

    @property
    def is_local(self):
        return not self.interface

    @property
    def addresses(self):
        return LINKS[self.interface].host(self.number)

    @property
    def mac(self):
        return f"02:00:00:00:{list(LINKS).index(self.interface):02}:{self.number:02}"


APP = Sender(CONTAINER, "br-app")
DAEMON = Sender("daemon", uid=4004, gid=4104, cgroup=f"{CGROUP}/daemon", mark=255)
"""The sender that a spec's ``proxy`` section may exempt."""
OWN_PROXY = Sender("meshnet", uid=60909, gid=60909)
ARRIVING = (Sender("phone", "br-lan", 20), Sender("tv", "br-lan", 30), Sender("guest", "guest0"), APP)
LOCAL = (
    Sender("alice", uid=4001, gid=4101),
    Sender("bob", uid=4002, gid=4101),
    Sender("job", uid=4003, gid=4103, cgroup=f"{CGROUP}/job"),
    DAEMON,
)
SENDERS = (*ARRIVING, *LOCAL)


class Flow(NamedTuple):
    """``name`` is the one that the sender has looked up to get there, if any."""

    sender: Sender
    address: str
    transport: str
    port: int
    name: str = ""

    @property
    def family(self):
        return family_of(self.address)


class Attempt(NamedTuple):
    """A connection, after a lookup if it has a ``zone``.

    Its number is in its server's addresses, its name and its payload, so even the proxy's SYN tells whose it is.
    """

    number: int
    sender: Sender
    site: Subnet
    family: int
    transport: str
    port: int
    zone: str
    resolver: str
    lookup_transport: str

    @property
    def name(self):
        return self.zone and f"try{self.number}.{self.zone}"

    @property
    def addresses(self):
        return self.site.host(self.number)

    @property
    def payload(self):
        return b"<%d>\n" % self.number

    @property
    def lookup(self):
        return Flow(self.sender, self.resolver, self.lookup_transport, DNS_PORT)

    def flow(self, family=None):
        return Flow(self.sender, self.addresses[family or self.family], self.transport, self.port, self.name)

    def __str__(self):
        lookup = f" as {self.name} (asks {self.resolver} over {self.lookup_transport})" if self.name else ""
        return f"{self.sender.name} to {self.flow().address} {self.transport}/{self.port}{lookup}"


def family_of(address):
    return 6 if ":" in address else 4


@functools.cache
def is_in(address, *cidrs):
    return any(ipaddress.ip_address(address) in ipaddress.ip_network(cidr) for cidr in cidrs)


def random_attempt(random, number, senders):
    resolver = random.choice([HOST_RESOLVER, OTHER_RESOLVER, LOCAL_RESOLVER])[random.choice(FAMILIES)]
    choices = (senders, SITES, FAMILIES, TRANSPORTS, PORTS, (*ZONES, "", ""), [resolver], ("udp", "udp", "tcp"))
    return Attempt(number, *map(random.choice, choices))
