"""verify passes with correct rules, fails when a rule is missing, and leaves nothing behind."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

import pytest

from meshnet.core.compiler.pipeline import resolve
from meshnet.core.kernel import links
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.errors import BusyError, UsageError
from meshnet.core.reconciler.session import Session
from meshnet.probe.first_packets.with_listeners import verify_with_listeners as verify
from tests.netns.rigging import foreign
from tests.netns.rigging.pods import INET
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import pod_spec, spec

if TYPE_CHECKING:
    from typing import Any

    from meshnet.core.kernel.netns import Namespace
    from meshnet.core.model.spec import Spec
    from meshnet.probe.results import Verification
    from tests.netns.rigging.pods import Pod, Scratch

BACKENDS = ("iptables-nft", "iptables-legacy", "nftables")
MODES = ("redirect", "tproxy")
FULL_SPEC = """\
families: [ipv4, ipv6]
sidecar: {uids: [1337, 1338], gids: [1337], mark: 0x53b}
inbound:
  mode: MODE
  ports: [80, "9000-9100", 15090]
  excludePorts: [9050, 15090]
  excludeSources: [198.51.100.0/24, "2001:db8:5::/64"]
  tunnelPort: 15008
outbound:
  cidrs: [10.96.0.0/12, "fd00:96::/64", 127.0.0.128/25]
  excludeCidrs: [10.96.5.0/24, "fd00:96::5:0/112"]
  ports: [443]
  excludePorts: [9443, "9500-9600"]
  groups: [0, 2000]
  excludeGroups: [3000]
dns: {capture: resolvers, resolvers: [10.96.0.10, "fd00:96::a"]}
interfaces: {exclude: [net5], guest: [tap+]}
dropInvalid: true
"""

UNPROBED_RULES = {
    # These match mid-stream packets, and probes only send first packets.
    "mangle.in.clash.forgotten",
    "mangle.in.guard.invalid",
    "mangle.in.tproxy.mid-stream",
    # These match the connections that the proxy accepted under earlier rules.
    "mangle.in.tproxy.established",
    "mangle.in.tproxy.mark",
    "mangle.in.tproxy.accept",
    # These match only if the pod has a DNAT to a VM.
    "mangle.in.vm.client",
    "mangle.in.vm.reply",
    # This matches connections that were redirected before a switch to TPROXY.
    "mangle.in.tproxy.translated",
    # These match a client that connects again from the port of its own closed connection.
    "mangle.in.clash.proxy",
    "mangle.in.clash.unanswered",
    "mangle.in.clash.stale",
    "mangle.out.clash.reset",
    "mangle.out.clash.refusal",
    # This matches when no proxy listens, but the test listeners always do.
    "mangle.in.tproxy.capture.no-listener",
    "mangle.in.early.capture.no-listener",
    # These match packets without a socket owner, and every probe has one.
    "nat.out.groups.others.no-owner",
    "raw.out.groups.others.no-owner",
    # This matches a pod address inside an excluded CIDR, and this pod has none.
    "mangle.self.exclude.cidrs",
}
"""Rules that the probes are not expected to match."""


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=MODES)
def mode(request: pytest.FixtureRequest) -> str:
    return request.param


def apply(namespace: Namespace, desired: Spec, backend: str) -> None:
    with Session(namespace_ref(namespace.ref.text), backend) as session:
        session.apply(desired)


def run_verify(
    namespace: Namespace, desired: Spec, backend: str, peer: Namespace | None = None
) -> tuple[Verification, tuple[dict[str, Any], ...]]:
    """Return the verification and the rules that no probe matched."""
    with Session(namespace_ref(namespace.ref.text), backend) as session:
        resolved, families = resolve(desired, session.facts)
        before = session.counters()
        result = verify(session.namespace, resolved, families, peer=peer)
        return result, session.untouched_rules(before)


def failures(result: Verification) -> list[str]:
    return [
        f"{probe.name}: {probe.flow}: {probe.observed}, not {probe.predicted}"
        for probe in result.probes
        if not probe.ok
    ]


def full_snapshot(namespace: Namespace) -> dict[str, str]:
    """Return everything that a probe could leave behind: rules, routes, interfaces, addresses and neighbours."""
    return snapshot(namespace) | {
        "links": run(namespace, "ip", "-o", "link", "show"),
        "addresses": run(namespace, "ip", "-o", "addr", "show"),
        "neighbours": run(namespace, "ip", "neigh", "show", "nud", "permanent"),
    }


def ids(untouched: tuple[dict[str, Any], ...]) -> set[str]:
    return {rule["id"] for rule in untouched}


@pytest.mark.quick_cases(1)
def test_typical_spec_passes(namespace: Namespace, backend: str, mode: str) -> None:
    desired = pod_spec(mode)
    apply(namespace, desired, backend)
    before = full_snapshot(namespace)
    result, untouched = run_verify(namespace, desired, backend)
    assert result.ok, "\n".join(failures(result))
    assert {probe.flow.family for probe in result.probes} == {4, 6}
    assert result.not_probed == ()
    assert UNPROBED_RULES.issuperset(ids(untouched)), sorted(ids(untouched))
    assert full_snapshot(namespace) == before


@pytest.mark.slow
def test_full_spec_passes(namespace: Namespace, backend: str, mode: str) -> None:
    """Covers all kinds of exclusion, groups, resolvers, excluded and guest interfaces, and three sidecar identities."""
    desired = spec(FULL_SPEC.replace("MODE", mode))
    apply(namespace, desired, backend)
    before = full_snapshot(namespace)
    result, untouched = run_verify(namespace, desired, backend)
    assert result.ok, "\n".join(failures(result))
    names = " ".join(probe.name for probe in result.probes)
    for fragment in (
        "guest tap0",
        "excluded interface net5",
        "uid 1338",
        "gid 1337",
        "mark 0x53b",
        "group 3000",
        "DNS",
    ):
        assert fragment in names
    assert UNPROBED_RULES.issuperset(ids(untouched)), sorted(ids(untouched))
    assert full_snapshot(namespace) == before


@pytest.mark.slow
def test_a_packet_that_is_lost_once_is_sent_again(namespace: Namespace) -> None:
    """A busy kernel may lose a packet once. Only repeated loss counts as a drop."""
    desired = pod_spec("redirect")
    apply(namespace, desired, "iptables-nft")
    first_packet_only = ("-m", "statistic", "--mode", "nth", "--every", "100000", "--packet", "0")
    for program in ("iptables-nft", "ip6tables-nft"):
        run(namespace, program, "-t", "raw", "-A", "PREROUTING", "-p", "tcp", "--syn", *first_packet_only, "-j", "DROP")
    result, _ = run_verify(namespace, desired, "iptables-nft")
    assert result.ok, "\n".join(failures(result))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
def test_single_family(namespace: Namespace, backend: str, mode: str, family: int) -> None:
    desired = pod_spec(mode, str(family))
    apply(namespace, desired, backend)
    result, _ = run_verify(namespace, desired, backend)
    assert result.ok, "\n".join(failures(result))
    assert {probe.flow.family for probe in result.probes} == {family}


@pytest.mark.slow
def test_nothing_applied(namespace: Namespace, mode: str) -> None:
    """Without rules, every flow is direct, so each one that should be intercepted fails."""
    result, untouched = run_verify(namespace, pod_spec(mode), "iptables-nft")
    assert not result.ok and untouched == ()
    intercepted = [probe for probe in result.probes if probe.predicted != "direct"]
    assert intercepted and all(probe.observed == "direct" and not probe.ok for probe in intercepted)


def delete_rule(namespace: Namespace, backend: str, family: int, rule_id: str) -> None:
    """Delete a meshnet rule for one family."""
    if backend == "nftables":
        delete_nft_rule(namespace, family, rule_id)
        return
    table = rule_id.partition(".")[0]
    save = run(namespace, foreign.tool(backend, family, "save"), "-t", table)
    comment = f'"meshnet:{rule_id}"'
    line = next(line for line in save.splitlines() if line.startswith("-A MESHNET") and comment in line)
    foreign.restore(namespace, backend, family, f"*{table}\n-D{line[2:]}\nCOMMIT\n")


def delete_nft_rule(namespace: Namespace, family: int, rule_id: str) -> None:
    """Delete a rule for one family, keeping it for the other. The drop rule after TPROXY is deleted too."""
    other_keyword, other_family = ("ip6", "ipv6") if family == 4 else ("ip", "ipv4")
    chain, commands = "", []
    for line in run(namespace, "nft", "-a", "-s", "list", "table", "inet", "meshnet").splitlines():
        text = line.strip()
        chain = text.split()[1] if text.startswith("chain ") else chain
        rule, separator, rest = text.partition(' comment "meshnet:')
        if not separator or rest.partition('"')[0].removesuffix(".no-listener") != rule_id:
            continue
        rule_ref = f"inet meshnet {chain} handle {rest.rpartition(' handle ')[2]}"
        if rule.split()[0] not in ("ip", "ip6"):
            rule = rule.replace("tproxy to", f"tproxy {other_keyword} to")
            commands.append(f'replace rule {rule_ref} meta nfproto {other_family} {rule} comment "meshnet:{rule_id}"')
        elif rule.split()[0] != other_keyword:
            commands.append(f"delete rule {rule_ref}")
    assert commands, rule_id
    run(namespace, "nft", "-f", "-", text="\n".join(commands) + "\n")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
def test_missing_inbound_rule_is_detected(namespace: Namespace, backend: str, mode: str, family: int) -> None:
    """Inbound traffic of that family reaches the application directly. The other family is unaffected."""
    desired = pod_spec(mode)
    apply(namespace, desired, backend)
    rule = "nat.in.redirect.capture" if mode == "redirect" else "mangle.in.tproxy.capture"
    delete_rule(namespace, backend, family, rule)
    result, _ = run_verify(namespace, desired, backend)
    failed = [probe for probe in result.probes if not probe.ok]
    assert any(probe.name == "inbound: unlisted port" and probe.observed == "direct" for probe in failed)
    assert {probe.flow.family for probe in failed} == {family}
    assert all(probe.predicted == "inbound-proxy" for probe in failed), failures(result)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
def test_missing_outbound_rule_is_detected(namespace: Namespace, backend: str, family: int) -> None:
    desired = pod_spec("tproxy")
    apply(namespace, desired, backend)
    delete_rule(namespace, backend, family, "nat.out.capture.all")
    result, _ = run_verify(namespace, desired, backend)
    failed = {(probe.name, probe.observed, probe.flow.family) for probe in result.probes if not probe.ok}
    assert failed == {("outbound: application to outside", "direct", family)}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
def test_missing_passthrough_rule_is_detected(namespace: Namespace, backend: str, mode: str, family: int) -> None:
    """Without the bypass, the sidecar's connection from 127.0.0.6 or ::6 loops back to the sidecar."""
    desired = pod_spec(mode)
    apply(namespace, desired, backend)
    table = "nat" if mode == "redirect" else "mangle"
    delete_rule(namespace, backend, family, f"{table}.out.passthrough.bypass")
    result, _ = run_verify(namespace, desired, backend)
    failed = [probe for probe in result.probes if not probe.ok]
    assert failed and all("passthrough" in probe.name for probe in failed), failures(result)
    assert all(probe.observed == "inbound-proxy" and probe.flow.family == family for probe in failed)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
def test_missing_own_pod_rule_is_detected(namespace: Namespace, backend: str, mode: str, family: int) -> None:
    """The sidecar's connection to its own pod no longer reaches the inbound listener."""
    desired = pod_spec(mode)
    apply(namespace, desired, backend)
    chain = "nat.out" if mode == "redirect" else "mangle.self"
    for owner in ("uid", "gid"):
        delete_rule(namespace, backend, family, f"{chain}.own-pod.{owner}-1337")
    result, _ = run_verify(namespace, desired, backend)
    failed = [probe for probe in result.probes if not probe.ok]
    assert {probe.name for probe in failed} == {f"sidecar {kind} 1337: to its own pod" for kind in ("uid", "gid")}
    assert all(probe.observed == "direct" for probe in failed)
    assert all(probe.flow.family == family for probe in failed)


@pytest.mark.slow
def test_existing_peer(pod: Pod, backend: str, mode: str) -> None:
    """Probes are sent from an existing client over its own link, which is unchanged afterwards."""
    desired = pod_spec(mode)
    apply(pod.pod, desired, backend)
    before = full_snapshot(pod.pod), full_snapshot(pod.client)
    result, _ = run_verify(pod.pod, desired, backend, peer=pod.client)
    assert result.ok, "\n".join(failures(result))
    assert {probe.flow.interface for probe in result.probes if probe.flow.direction == "in"} == {"eth0"}
    assert (full_snapshot(pod.pod), full_snapshot(pod.client)) == before


def test_unconnected_peer_is_rejected(namespace: Namespace, scratch: Scratch) -> None:
    unconnected_peer = scratch()
    before = full_snapshot(namespace)
    with pytest.raises(UsageError, match="not directly connected"):
        run_verify(namespace, pod_spec("tproxy"), "iptables-nft", peer=unconnected_peer)
    assert full_snapshot(namespace) == before


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("port", [15006, 15001, 80])
def test_a_port_in_use(namespace: Namespace, port: int, family: int) -> None:
    """The error names the busy port, and the temporary network is removed."""
    before = full_snapshot(namespace)
    with namespace.entered():
        listener = socket.create_server(("", port), family=INET[family])
    with listener, pytest.raises(BusyError, match=f"port {port}/tcp"):
        run_verify(namespace, pod_spec("redirect"), "iptables-nft")
    assert full_snapshot(namespace) == before


@pytest.mark.slow
def test_existing_interface_is_skipped(pod: Pod) -> None:
    """An excluded interface that already exists is not touched, and is reported as not probed."""
    desired = pod_spec("tproxy", extra_yaml="interfaces: {exclude: [eth0]}\n")
    apply(pod.pod, desired, "iptables-nft")
    before = full_snapshot(pod.pod)
    result, _ = run_verify(pod.pod, desired, "iptables-nft")
    assert result.ok, "\n".join(failures(result))
    assert [skipped.interface for skipped in result.not_probed] == ["eth0"]
    assert full_snapshot(pod.pod) == before


@pytest.mark.slow
def test_interface_names_are_released(namespace: Namespace) -> None:
    desired = spec("families: [ipv4]\ninterfaces: {exclude: [net5], guest: [tap+]}\n")
    apply(namespace, desired, "iptables-nft")
    for _ in range(2):
        result, _ = run_verify(namespace, desired, "iptables-nft")
        assert result.ok, "\n".join(failures(result))
        assert set(links.interface_names(namespace)) == {"lo"}
