"""A kernel that lacks a module or is too old: meshnet uses another backend, or says what to install."""

import os
import signal
import socket
from pathlib import Path

import pytest

import meshnet
from meshnet.core.kernel import links
from meshnet.core.kernel.release import linux_version
from meshnet.core.model.errors import MissingFeatureError
from meshnet.core.model.features import RULE_FEATURES, TABLE_FEATURES
from meshnet.host.user_files import parse_spec
from tests.kernels.machine import NEIGHBOUR, spec_text, without_module
from tests.netns.rigging.commands import MESHNET
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.snapshot import snapshot
from tests.running import background
from tests.waiting import wait_until

PACKAGE = f"linux-image-{os.uname().release}"
REDIRECT = "rules: [{from: {users: [1000]}, action: redirect, port: 12345}]"
CGROUP = "rules: [{from: {cgroups: [app.service]}, action: redirect, port: 12345}]"
POD = ("inbound: {mode: tproxy}", "Interception")
PORTS = ", ".join(str(port) for port in range(1000, 1400, 2))
USES = {
    "cgroups": (CGROUP,),
    "MAC addresses": ('rules: [{from: {interfaces: [eth0], macs: ["02:00:00:00:00:01"]}, action: reject}]',),
    "rejecting": ("rules: [{from: {users: [1000]}, action: reject}]",),
    "connection labels": (REDIRECT,),
    "the filter table": ("rules: [{from: {users: [1000]}, action: reject}]",),
    "long lists": (f"rules: [{{to: {{ports: [{PORTS}]}}, from: {{users: [1000]}}, action: reject}}]",),
    "MSS clamping": ("routing: {replyInterfaces: [eth0]}",),
}
"""Specs for the features that an ordinary pod doesn't use."""

CASES = [
    pytest.param(backend, feature, modules[-1], id=f"{backend}-{modules[-1]}")
    for backend, features in (
        ("nftables", (*TABLE_FEATURES, *RULE_FEATURES)),
        ("iptables-nft", RULE_FEATURES),
        ("iptables-legacy", TABLE_FEATURES),
    )
    for feature in features
    if (modules := feature.needs(backend).modules.split()) and feature.parts not in ("MASQUERADE", "Log")
]


def load(fields, kind="Host"):
    return parse_spec(spec_text(fields, kind), "spec")


@pytest.fixture(autouse=True)
def _cgroup():
    Path("/sys/fs/cgroup/app.service").mkdir(exist_ok=True)


@pytest.fixture
def name(scratch):
    namespace = scratch()
    links.add_veth(namespace, "eth0", namespace, "eth1")
    links.add_address(namespace, "eth0", "10.9.0.2/24")
    links.add_address(namespace, "eth0", "fd00:9::2/64")
    links.bring_up(namespace, "lo", "eth0", "eth1")
    return namespace.ref.text


@pytest.mark.parametrize(("backend", "feature", "module"), CASES)
def test_each_row_of_the_table_names_its_module(name, backend, feature, module):
    with without_module(module):
        try:
            spec = load(*USES.get(feature.name, POD))
            text = " ".join(meshnet.apply(spec, netns=name, backend=backend).warnings)
            assert "skipped the rules against the port clash" in text
        except MissingFeatureError as error:
            text = " ".join(error.lines())
            assert PACKAGE in text and "rolled back" in text
            assert not meshnet.remove(netns=name, dry_run=True)
    assert module in text and f"for {feature.name}" in text


@pytest.mark.parametrize(
    ("backend", "module"), [("nftables", "nfnetlink_log"), ("nftables", "nft_log"), ("iptables-nft", "nfnetlink_log")]
)
def test_up_works_without_the_packet_log(scratch, tmp_path, backend, module):
    namespace, log = scratch(), tmp_path / "output"
    argv = [*MESHNET, "up", "--from-user", "0", "--deny", "127.0.0.9", "--backend", backend]
    links.bring_up(namespace, "lo")
    with without_module(module), background(argv, namespace=namespace, log=log, stop=signal.SIGTERM) as up:
        wait_until(lambda: "ready" in log.read_text(), seconds=300, process=up, explain=log.read_text)
        with namespace.entered(), socket.socket(type=socket.SOCK_DGRAM) as sock, pytest.raises(PermissionError):
            sock.sendto(b"", ("127.0.0.9", 9))
    text = " ".join(log.read_text().split())
    assert "missing from the events" in text and module in text


def test_only_the_missing_module_is_named(host):
    before = snapshot(host.namespace)
    with without_module("nft_fib_ipv4"):  # nft_fib_inet depends on it
        result = host.run("apply", "-", "--backend", "nftables", text=spec_text("routing: {returnPath: true}"), code=3)
    assert "needs the kernel module nft_fib_ipv4 for local addresses" in result.err
    assert PACKAGE in result.err and "--backend iptables-nft" in result.err and "nft_tproxy" not in result.err
    assert snapshot(host.namespace) == before


@pytest.mark.parametrize(
    ("module", "spec", "backend"),
    [
        ("nft_redir", (REDIRECT,), "iptables-nft"),
        ("xt_TPROXY", POD, "nftables"),
        ("xt_CT", POD, "nftables"),
        ("nft_chain_nat", (REDIRECT,), "iptables-legacy"),
    ],
)
def test_apply_chooses_a_backend_that_works(name, module, spec, backend):
    with without_module(module):
        changes = meshnet.apply(load(*spec), netns=name)
        assert changes.backend == backend and module in changes.reason
        assert not any("port clash" in warning for warning in changes.warnings)
        assert not meshnet.diff(load(*spec), netns=name) and not meshnet.apply(load(*spec), netns=name)


def test_cgroups_work_on_every_kernel(host):
    changes = meshnet.apply(load(CGROUP), netns=host.name)
    assert changes.backend == ("nftables" if linux_version() >= (5, 13) else "iptables-nft")
    assert meshnet.verify(load(CGROUP), netns=host.name).ok
    if changes.backend != "nftables":
        result = host.run("apply", "-", "--backend", "nftables", text=spec_text(CGROUP), code=3)
        assert "needs Linux 5.13 or later for cgroups" in result.err and "--backend iptables-nft" in result.err


@pytest.mark.parametrize(
    ("module", "arguments", "code"),
    [
        ("veth", ["verify", "-"], 3),
        ("nfnetlink_log", ["trace", "--out", "--dst", NEIGHBOUR], 3),
        ("nf_conntrack_netlink", ["remove", "--drain"], 3),
    ],
    ids=["veth", "nfnetlink_log", "nf_conntrack_netlink"],
)
def test_commands_name_the_module(scratch, module, arguments, code):
    namespace = scratch()
    links.bring_up(namespace, "lo")
    links.add_address(namespace, "lo", "10.9.0.2/32")
    links.add_route(namespace, "default", dev="lo")
    meshnet.apply(load(REDIRECT), netns=namespace.ref.text)
    with without_module(module):
        result = command(*arguments, "--netns", namespace.ref.text, text=spec_text(REDIRECT))
    text = " ".join((result.out + result.err).split())
    assert result.code == code and f"the kernel module {module}" in text and PACKAGE in text and "Errno" not in text


@pytest.mark.parametrize("module", ["veth", "nft_redir"])
def test_run_names_the_module(module):
    with without_module(module):
        result = command("run", "--allow", "example.test", "--", "true")
    assert result.code and f"the kernel module {module}" in result.err and PACKAGE in result.err
