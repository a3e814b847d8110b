"""Build the snapshot of a router on which connection attempts were recorded."""

from meshnet.core.model.observed.network import Address, Link
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.observed.traffic import Attempt
from meshnet.core.model.value import replace
from meshnet.diagnosis.doctor.examine import diagnose_snapshot
from meshnet.diagnosis.observe.symptom import parse_symptom
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.subject import rules_from_text
from tests.unit.diagnosis.observed_pods import build_pod, problems, with_network
from tests.unit.simulate.pods import number, table

HOST, CLIENT, GUEST, FAR, RELAY = "192.0.2.2", "192.0.2.9", "172.17.0.2", "203.0.113.80", "198.51.100.7"
PROXY = Process(12, "relay", 5, 5)
PUBLISHED = table("nat", f"-A PREROUTING -p tcp --dport 8080 -j DNAT --to-destination {GUEST}:80")
SHARED = table("nat", "-A POSTROUTING -o eth0 -j MASQUERADE")
SING_BOX = Process(7, "sing-box", 0, 0, net_admin=True)
NO_RULES = table("filter", "-A INPUT -j ACCEPT")
REDIRECT = ("-A OUTPUT -m owner --uid-owner 5 -j RETURN", "-A OUTPUT ! -o lo -p tcp -j REDIRECT --to-ports 7000")


def attempt(source, destination, port, progress="answered", *, to=None, transport="tcp", **fields):
    server, server_port = to or (destination, port)
    addresses = (number(source), 41000, number(destination), port, number(server), server_port, number(source))
    return Attempt(transport, 4, *addresses, progress, **fields)


def host(rules, *sockets, **observed):
    """Return a router with containers on docker0."""
    pod = replace(build_pod(rules_from_text(rules, "rules", 4), *sockets), **observed)
    bridge = Link("docker0", (Address(4, number("172.17.0.1"), 16),))
    return with_network(pod, links=(*pod.network.links, bridge), forwarding_families=(4,))


def ask(snapshot, source, to, udp=False):
    return diagnose_snapshot(
        replace(snapshot, symptom=parse_symptom(source, to, udp=udp, is_live=False)), PodSettings()
    )


def kinds(snapshot):
    return [(finding.severity, finding.kind) for finding in problems(snapshot)]
