"""The application is a VM behind its pod's DNAT, as in KubeVirt, and sees its client's address."""

import pytest

import meshnet
from tests.netns.rigging.habits import ANY, Path, running_proxy
from tests.netns.rigging.pods import CLIENT, GUEST, POD
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import spec

pytestmark = [pytest.mark.slow, pytest.mark.on_guests]


def forward_to_vm(pod, family, hooks):
    ip = {4: "ip", 6: "ip6"}[family]
    rules = dict.fromkeys(hooks, f"priority -100; {ip} daddr {POD[family]} dnat to {GUEST[family]}")
    rules["postrouting"] = f"priority 100; {ip} saddr {GUEST[family]} masquerade"
    chains = (f"chain {hook} {{ type nat hook {hook} {rule}; }};" for hook, rule in rules.items())
    run(pod.pod, "nft", f"table {ip} vm {{ {' '.join(chains)} }}")


@pytest.mark.parametrize("proxy", ["embedded", pytest.param("envoy", marks=pytest.mark.needs("envoy"))])
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
@pytest.mark.parametrize("is_vm_first", [False, True])
@pytest.mark.parametrize(
    ("mode", "hooks"), [("tproxy", "output"), ("tproxy", "output prerouting"), ("redirect", "output")]
)
def test_the_vm_sees_its_client(pod, mode, hooks, is_vm_first, backend, family, proxy):
    rules = spec(f"inbound: {{mode: {mode}, originalSource: true}}\ninterfaces: {{guest: [vm0]}}")
    vm = pod.add_guest()
    steps = [
        lambda: meshnet.apply(rules, netns=pod.name, backend=backend),
        lambda: forward_to_vm(pod, family, hooks.split()),
    ]
    for step in reversed(steps) if is_vm_first else steps:  # the NAT chain that is loaded last decides first
        step()
    assert not meshnet.diff(rules, netns=pod.name).mismatch
    with running_proxy(pod, proxy, rules), Path(pod, "in", family) as path:
        path.listen(vm, ANY[family])
        link = path.connect()
        assert link.server.getpeername()[0] == CLIENT[family]
        assert not link.is_direct
        assert link.talk(server_first=True) == b"pingpong"
