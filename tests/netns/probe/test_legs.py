"""Both directions of each leg, with test listeners. These also run on the guest kernels."""

import pytest

import meshnet
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import spec

pytestmark = [pytest.mark.slow, pytest.mark.on_guests]


@pytest.mark.parametrize(("mode", "family", "backend"), [("tproxy", 4, "iptables-nft"), ("redirect", 6, "nftables")])
def test_a_lost_reply(pod, mode, family, backend):
    inbound = f"mode: {mode}, originalSource: true, udpPort: 15007, udpPorts: [443]"
    desired = spec(f"families: [ipv{family}]\ninbound: {{{inbound}}}\ndns: {{capture: all}}")
    meshnet.apply(desired, netns=pod.name, backend=backend)
    healthy = meshnet.verify(netns=pod.name)
    assert healthy and not healthy.has_untested_legs, healthy.text(verbose=False)
    run(pod.pod, "ip", f"-{family}", "rule", "add", "pref", "5", "lookup", "main")
    lost = {(probe.leg, probe.problem) for probe in meshnet.verify(netns=pod.name).probes if probe.problem}
    assert lost == {
        ("proxy to application", f"the {packet} leaves by eth0 instead of going back to the proxy")
        for packet in ("SYN-ACK", "reply")
    }
