from __future__ import annotations

from meshnet.core.model.marks import Mark
from meshnet.core.model.ports import PortRange
from meshnet.core.rules.extensions.conntrack import in_direction
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.tproxy import tproxy_to
from meshnet.core.rules.extensions.verdicts import Jump
from tests.unit.core.compiler.compiling import ids, ids_containing, program, rules
from tests.unit.core.compiler.passes.compare import find_rule

REDIRECT = "inbound: {mode: redirect}\n"


def test_redirect_uses_the_nat_table():
    compiled = program(REDIRECT)
    names = ["in.exclude.tunnel", "in.exclude.ports", "in.redirect.capture"]
    assert ids(compiled, "nat", "MESHNET_INBOUND") == names
    assert rules(compiled, "nat", "MESHNET_INBOUND")[-1].target == redirect_to(PortRange(15006, 15006))
    assert not ids_containing(compiled, "tproxy")
    assert not rules(compiled, "mangle", "MESHNET_PRE")


def test_tproxy_uses_the_mangle_table():
    compiled = program("")
    assert ids(compiled, "mangle", "MESHNET_INBOUND") == [
        "in.exclude.tunnel",
        "in.exclude.ports",
        "in.tproxy.established",
        "in.tproxy.mid-stream",
        "in.clash.enter",
        "in.clash.forgotten",
        "in.tproxy.tag",
        "in.tproxy.capture",
    ]
    assert rules(compiled, "mangle", "MESHNET_INBOUND")[-1].target == tproxy_to(15006, Mark(0x539, 0xFFF))
    assert ids(compiled, "mangle", "MESHNET_DIVERT") == ["in.tproxy.mark", "in.tproxy.accept"]
    assert not rules(compiled, "nat", "MESHNET_INBOUND")
    assert ids(compiled, "nat", "MESHNET_PRE") == ["in.clash.closed", "in.clash.open"]


def test_only_listed_ports_are_intercepted():
    actual = find_rule("inbound: {mode: redirect, ports: [80, 9000-9100]}\n", "nat.in.redirect.capture")
    assert actual.matches == (TCP, destination_ports((PortRange(80, 80), PortRange(9000, 9100))))


def test_listener_port_range():
    body = "inbound: {mode: redirect, port: 15006-15007}\n"
    assert find_rule(body, "nat.in.redirect.capture").target == redirect_to(PortRange(15006, 15007))


def test_empty_exclusions_add_no_rules():
    compiled = program("inbound: {tunnelPort: null, excludePorts: []}\n")
    assert not ids_containing(compiled, "in.exclude")


def test_own_pod_rules_come_before_sidecar_returns():
    """Otherwise the RETURN for one identity could shadow the own-pod rule for another."""
    names = ids(program("sidecar: {uids: [1, 2], gids: [3]}\n" + REDIRECT), "nat", "MESHNET_OUT")
    own_pod = [index for index, name in enumerate(names) if name.startswith("out.own-pod")]
    returns = [index for index, name in enumerate(names) if name.startswith("out.sidecar")]
    assert len(own_pod) == len(returns) == 3
    assert max(own_pod) < min(returns)


def test_inbound_exclusions_apply_to_own_pod_connections():
    targets = {item.target for item in program(REDIRECT).rules() if "own-pod" in item.id}
    assert targets == {Jump("MESHNET_INBOUND")}


def test_only_the_original_direction_is_marked():
    assert in_direction("ORIGINAL") in find_rule("", "mangle.out.own-pod.enter").matches


def test_own_pod_false_removes_the_own_pod_rules():
    for mode in ("redirect", "tproxy"):
        compiled = program(f"inbound: {{mode: {mode}, ownPod: false}}\nsidecar: {{mark: 0x53b}}\n")
        assert not ids_containing(compiled, "own-pod")
        assert ids_containing(compiled, "sidecar")
