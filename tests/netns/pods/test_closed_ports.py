"""``inbound.refuseClosedPorts``: a closed port is refused, and no connection gets past the proxy."""

import socket
from contextlib import ExitStack

import pytest

import meshnet
from meshnet.probe.listen import ListenerConfig, Listeners
from tests.netns.rigging.pods import GUEST, INET, POD
from tests.netns.rigging.shell import run

FIELD = "inbound.refuseClosedPorts"
MODES = ("tproxy", "redirect")


def document(mode="tproxy", inbound=None, **fields):
    inbound = {"mode": mode, "refuseClosedPorts": True, **(inbound or {})}
    return {"apiVersion": "meshnet/v1", "kind": "Interception", "inbound": inbound, **fields}


def listen(pod, stack, name, port):
    configs = [ListenerConfig(name, family, "tcp", port, transparent=name != "direct") for family in (4, 6)]
    with pod.pod.entered():
        return stack.enter_context(Listeners(configs))


def answers(pod, port):
    """Return who has accepted a connection in each family, by the MSS of its test listener."""
    names = []
    for family in (4, 6):
        with pod.client.entered(), socket.socket(INET[family]) as sock:
            sock.settimeout(10)
            try:
                sock.connect((POD[family], port))
            except ConnectionRefusedError:
                names.append("refused")
            else:
                is_proxy = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) in (1112, 1100)
                names.append("proxy" if is_proxy else "application")
    return set(names)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables", "libiptc"])
@pytest.mark.parametrize("mode", MODES)
def test_a_port_follows_its_application(pod, mode, backend):
    spec = document(mode, {"excludePorts": [90]}, outbound={"otherwise": "reject"})
    meshnet.apply(spec, netns=pod.name, backend=backend)
    assert answers(pod, 80) == {"refused"}
    with ExitStack() as stack:
        listen(pod, stack, "inbound-proxy", 15006)
        listen(pod, stack, "direct", 90)
        assert answers(pod, 80) == {"refused"}
        with ExitStack() as application:
            listen(pod, application, "direct", 80)
            assert answers(pod, 80) == {"proxy"}
        assert (answers(pod, 80), answers(pod, 90)) == ({"refused"}, {"application"})


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_a_listener_that_the_lookup_has_missed_is_not_reached(pod, mode):
    """NAT after the lookup stands for an application that starts at that moment."""
    guest = pod.add_guest()
    meshnet.apply(document(mode), netns=pod.name, backend="iptables-nft")
    for port, target in ((80, f"{POD[4]}:81"), (82, f"{GUEST[4]}:81")):
        rule = f"-t nat -I PREROUTING -p tcp --dport {port} -j DNAT --to-destination {target}"
        run(pod.pod, "iptables-nft", *rule.split())
    with ExitStack() as stack:
        listen(pod, stack, "inbound-proxy", 15006)
        listen(pod, stack, "direct", 81)
        with guest.entered():
            stack.enter_context(socket.create_server(("", 81)))
        assert answers(pod, 80) == answers(pod, 82) == {"refused"}


@pytest.mark.slow
@pytest.mark.parametrize("has_proxy", [False, True])
@pytest.mark.parametrize("mode", MODES)
def test_verify_probes_a_closed_port(pod, mode, has_proxy):
    spec = document(mode, {"ports": [80, 81]}, families=["ipv4"])
    meshnet.apply(spec, netns=pod.name, backend="iptables-nft")
    with ExitStack() as stack:
        if has_proxy:
            listen(pod, stack, "inbound-proxy", 15006)
            listen(pod, stack, "outbound-proxy", 15001)
            listen(pod, stack, "direct", 81)

        def closed_probes():
            probes = meshnet.verify(spec, netns=pod.name).probes
            assert all(probe.ok for probe in probes if probe.spec_field != FIELD)
            return [probe.ok for probe in probes if probe.spec_field == FIELD]

        assert closed_probes() == [True]
        run(pod.pod, "iptables-nft", "-t", "mangle", "-F", "MESHNET_LISTENER")
        assert closed_probes() == [False]


@pytest.mark.parametrize(
    "fields",
    [
        {"inbound": {"connectTo": "loopback", "ports": [80]}},
        {"interfaces": {"guest": ["vm0"]}},
        {"profile": "istio"},
    ],
)
def test_a_spec_that_cannot_honour_it_is_refused(fields):
    with pytest.raises(meshnet.SpecError, match="refuseClosedPorts"):
        meshnet.load(document(**fields))
