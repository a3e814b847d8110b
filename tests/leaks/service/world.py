"""The addresses, the paths that clients take, and the specs that lead there."""

from dataclasses import dataclass
from typing import NamedTuple

CLIENT, LAN = {4: "192.168.1.20", 6: "fd00:1::20"}, {4: "192.168.1.1", 6: "fd00:1::1"}
GUEST = {4: "192.168.1.30", 6: "fd00:1::30"}
WAN, ISP = {4: "198.51.100.2", 6: "2001:db8:f::2"}, {4: "198.51.100.1", 6: "2001:db8:f::1"}
SERVER, RESOLVER = {4: "203.0.113.9", 6: "2001:db8:9::9"}, {4: "203.0.113.53", 6: "2001:db8:9::53"}
HIDDEN, BANNED = {4: "203.0.113.10", 6: "2001:db8:9::10"}, {4: "203.0.113.11", 6: "2001:db8:9::11"}
"""No packet for these may cross the uplink. Upstreams may be asked for the first, and nobody for the second."""

CONTAINER = ("172.17.0.2", "fd17::2")
VISITOR, LOOPBACK = {4: "192.0.2.77", 6: "2001:db8:77::77"}, {4: "127.0.0.1", 6: "::1"}
UPSTREAMS = {"a": "203.0.113.7", "b": "2001:db8:9::7"}
SOCKS_PORT, DNS_PORT, UNWRAP_PORT, UNWRAP_DNS_PORT = 1080, 53, 7020, 7021
UNWRAP_LISTEN = [f"{host}:{UNWRAP_PORT}-{UNWRAP_DNS_PORT}" for host in (LAN[4], f"[{LAN[6]}]")]

# What a client gets. The name of an upstream is an outcome too.
NOTHING, DIRECT, RELAYED, UNWRAPPED, REAL, SYNTHETIC = "nothing", "direct", "relayed", "unwrapped", "real", "synthetic"
BY_PEER = {
    address: outcome
    for outcome, addresses in ((DIRECT, CLIENT), (DIRECT, GUEST), (RELAYED, WAN), (UNWRAPPED, VISITOR))
    for address in addresses.values()
}


class Path(NamedTuple):
    """``carrier`` is the kind of worker that it needs. ``lookup`` is the outcome for names below ``NAME.test``."""

    name: str
    port: int
    server: dict
    carrier: str
    outcome: str
    lookup: str = ""
    source: dict = CLIENT


KERNEL_PATHS = (Path("untouched", 7000, SERVER, "", DIRECT), Path("rejected", 7001, BANNED, "", NOTHING))
PROXY_PATHS = (Path("relayed", 7002, SERVER, "proxy", RELAYED, REAL), Path("edited", 7003, SERVER, "proxy", RELAYED))
NAME_PATHS = (
    Path("named", 7004, SERVER, "proxy", RELAYED, SYNTHETIC),
    Path("via", 7005, HIDDEN, "proxy", "a", SYNTHETIC),
    Path("failover", 7006, HIDDEN, "proxy", "a", SYNTHETIC),
    Path("listed", 7007, SERVER, "proxy", RELAYED, SYNTHETIC),
    Path("denied", 7008, BANNED, "proxy", NOTHING, NOTHING),
    Path("alias", 7009, BANNED, "proxy", NOTHING, SYNTHETIC),
    Path("guest", 7010, SERVER, "proxy", RELAYED, source=GUEST),
)
UNWRAP_PATHS = (
    Path("unwrapped", UNWRAP_PORT, LAN, "unwrap", UNWRAPPED, REAL),
    Path("untrusted", UNWRAP_PORT, LAN, "unwrap", NOTHING, source=GUEST),
)
PATHS = {path.name: path for path in KERNEL_PATHS + PROXY_PATHS + NAME_PATHS + UNWRAP_PATHS}
HEADER = {"apiVersion": "meshnet/v1", "kind": "Host", "name": "site"}
ACTIONS = {RELAYED: {"action": "proxy"}, "b": {"action": "proxy", "via": "b"}, NOTHING: {"action": "reject"}}


@dataclass
class Policy:
    """The outcomes of the paths that events edit. ``has_failover`` is False for a checkout without lists in ``via``."""

    has_failover: bool
    edited: str = RELAYED
    guest: str = RELAYED
    listed: str = RELAYED
    untrusted: str = NOTHING

    def supervised_spec(self):
        rules = [
            _rule({"cidrs": [*BANNED.values()]}, action="reject"),
            _rule({"domains": ["*.denied.test"], "domainFiles": ["list.txt"]}, action="reject"),
            _rule({"domains": ["*.named.test", "*.listed.test"]}, action="proxy"),
            _rule({"domains": ["*.via.test", "*.alias.test"]}, action="proxy", via="a"),
            _rule({"domains": ["*.failover.test"]}, action="proxy", via=["a", "b"] if self.has_failover else "a"),
            _rule(_destination("relayed"), action="proxy"),
            _rule(_destination("edited"), **ACTIONS[self.edited]),
            _rule(_destination("guest"), GUEST, **ACTIONS[self.guest]),
        ]
        hosts = {"a": UPSTREAMS["a"], "b": f"[{UPSTREAMS['b']}]"}
        trust = [*CLIENT.values(), *(GUEST.values() if self.untrusted == UNWRAPPED else ())]
        return HEADER | {
            "rules": rules,
            "upstreams": {name: {"url": f"socks5://{host}:{SOCKS_PORT}"} for name, host in hosts.items()},
            "unwrap": [{"listen": UNWRAP_LISTEN, "to": [*LOOPBACK.values()], "trust": trust, "transport": "all"}],
        }

    def sidecar_spec(self):
        tproxy = {"action": "tproxy", "port": 12345}
        rules = [
            _rule({"cidrs": [*BANNED.values()]}, action="reject"),
            _rule({"ports": [PATHS["relayed"].port, DNS_PORT]}, **tproxy),
            _rule(_destination("edited"), **(tproxy if self.edited == RELAYED else ACTIONS[NOTHING])),
        ]
        return HEADER | {"proxy": {"users": [1337]}, "rules": rules}

    def sandbox_policy(self):
        denied = ["*.denied.test", *BANNED.values(), *self.domain_list().split()]
        return f"allow *\ndeny {' '.join(denied)}\n"

    def domain_list(self):
        return "other.test\n" + "*.listed.test\n" * (self.listed == NOTHING)


def _rule(to, source=CLIENT, **action):
    return {"from": {"cidrs": [*source.values()]}, "to": to, **action}


def _destination(name):
    return {"cidrs": [*PATHS[name].server.values()], "ports": [PATHS[name].port]}
