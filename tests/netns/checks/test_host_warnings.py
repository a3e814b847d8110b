"""``apply`` says what a spec captures, and warns about a Host exactly if real connections fail or leak."""

import pytest

import meshnet
from tests.netns.rigging import commands, landing
from tests.netns.rigging.landing import Listeners, connect_from
from tests.netns.rigging.pods import GUEST_POD, POD, REMOTE, RESOLVER
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import host, spec

DNS = "rules: [{from: {users: %s}, to: {ports: [53]}, transport: all, action: redirect, port: 53}]"


@pytest.fixture
def servers(monkeypatch):
    monkeypatch.setattr(landing, "TIMEOUT_SECONDS", 0.7)
    listeners = Listeners()
    yield listeners
    listeners.stop()


def warnings(pod, loaded, topic="", **options):
    return [warning for warning in meshnet.apply(loaded, netns=pod.name, **options).warnings if topic in warning]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize(
    "rule",
    [
        "{from: {interfaces: [eth0]}, action: reject}",
        "{from: {interfaces: [eth0]}, to: {cidrs: [host]}, action: reject}",
        "{from: {interfaces: [eth0]}, to: {cidrs: [host], ports: [80]}, action: reject}",
        "{from: {cidrs: [10.77.0.1, 'fd77::1']}, to: {cidrs: [private]}, action: redirect, port: 9}",
    ],
)
def test_ssh_lockout(pod, servers, family, rule):
    servers.tcp(pod.pod, "ssh", family, 22)
    servers.start()
    found = warnings(pod, host(f"rules: [{rule}]\n"), "port 22 (SSH)")
    assert (connect_from(pod.client, family, POD[family], 22)[0] == "ssh") == (not found)
    for warning in found:
        assert not warnings(pod, host(f"rules: [{warning.split('`')[1]}, {rule}]\n"), "SSH")
        assert connect_from(pod.client, family, POD[family], 22)[0] == "ssh"


@pytest.mark.slow
@pytest.mark.parametrize("action", ["tproxy", "redirect"])
@pytest.mark.parametrize(("families", "transparent"), [((), False), ((4,), True), ((4, 6), False), ((4, 6), True)])
def test_missing_proxy(pod, servers, action, families, transparent):
    guest = pod.add_guest()
    for family in families:
        servers.tcp(pod.pod, "proxy", family, 12345, transparent=transparent)
    servers.start()
    found = warnings(
        pod, host(f"rules: [{{from: {{interfaces: [vm0]}}, transport: tcp, action: {action}, port: 12345}}]")
    )
    assert all(connect_from(guest, family, REMOTE[family], 80)[0] == "proxy" for family in (4, 6)) == (not found)
    assert all(("IPv6 TCP" in warning) == (families == (4,)) and "port 12345" in warning for warning in found)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("loaded", "loops"),
    [
        (spec("inbound: {mode: none}\noutbound: {mode: none}\ndns: {capture: all, port: 53}\n"), True),
        (spec("inbound: {mode: none}\nsidecar: {uids: [0]}\ndns: {capture: all, port: 53}\n"), False),
        (host("proxy: {users: [2001]}\n" + DNS % "'*'"), True),
        (host("proxy: {users: [root]}\n" + DNS % "'*'"), False),
        (host(DNS % "[2001]"), False),
    ],
)
def test_dns_loop(pod, servers, loaded, loops):
    servers.udp(pod.pod, "resolver", 4, "127.0.0.1", 53)
    servers.udp(pod.client, "upstream", 4, RESOLVER[4], 53)
    servers.start()
    assert len(warnings(pod, loaded, "DNS loop")) == loops
    assert connect_from(pod.pod, 4, RESOLVER[4], 53, transport="udp")[0] == ("resolver" if loops else "upstream")


JAIL = "{from: {users: [2001]}, action: reject}"
NO_STUB = "{from: {users: [2001]}, to: {cidrs: [host], ports: [53]}, action: reject}"
JAILED_POD = "inbound: {mode: none}\noutbound: {users: [2001], otherwise: reject}\n"


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize(
    ("loaded", "remedy"),
    [
        (host(f"rules: [{JAIL}]"), "`to: {cidrs: [host], ports: [53]}`"),
        (host(f"rules: [{JAIL}, {NO_STUB}]"), None),
        (spec(JAILED_POD), "dns.capture"),
        (spec(JAILED_POD + "dns: {capture: all}"), None),
    ],
)
def test_leak_through_a_stub_resolver(pod, servers, family, loaded, remedy):
    stub = {4: "127.0.0.53", 6: "::1"}[family]
    assert not warnings(pod, loaded, "DNS leak", dry_run=True)
    servers.udp(pod.pod, "stub", family, stub, 53)
    servers.start()
    assert [remedy in one and stub in one for one in warnings(pod, loaded, "DNS leak")] == [True] * bool(remedy)
    assert (connect_from(pod.pod, family, stub, 53, transport="udp", uid=2001)[0] == "stub") == bool(remedy)


@pytest.mark.parametrize(
    "template",
    [
        lambda name: host(f"rules: [{{from: {{interfaces: [{name}]}}, action: reject}}]"),
        lambda name: spec(f"inbound: {{mode: none}}\ninterfaces: {{guest: [{name}]}}\noutbound: {{mode: redirect}}"),
        lambda name: spec(f"interfaces: {{exclude: [{name}]}}"),
    ],
)
def test_interface_mistakes(pod, scratch, template):
    scratch.add_bridge(pod.pod, "br0", GUEST_POD, {"tap0": (scratch(), {4: "10.79.0.1", 6: "fd79::1"})})
    for name, problem in (("lan9", "does not exist"), ("tap0", "is a port of br0"), ("br0", None)):
        found = warnings(pod, template(name), f"interface {name}", dry_run=True)
        assert [problem in warning for warning in found] == [True] * bool(problem)


def test_rules_that_share_a_missing_interface_get_one_warning(pod):
    rules = ", ".join(f"{{from: {{interfaces: [lan9]}}, to: {{ports: [{port}]}}, action: reject}}" for port in (25, 80))
    (warning,) = warnings(pod, host(f"rules: [{rules}]"), "interface lan9", dry_run=True)
    assert "rules[0]" in warning


def test_kernel_settings_and_cgroups(pod, scratch):
    scratch.add_bridge(pod.pod, "br0", GUEST_POD, {"tap0": (scratch(), {4: "10.79.0.1", 6: "fd79::1"})})
    run(pod.pod, "sysctl", "net.bridge.bridge-nf-call-iptables=1", "net.ipv4.conf.all.src_valid_mark=1")
    rules = "rules: [{from: {interfaces: [br0]}, action: %s, port: 9}, {from: {cgroups: [no.slice]}, action: reject}]"
    for action in ("tproxy", "redirect"):
        text = "\n".join(warnings(pod, host(rules % action)))
        assert ("IPv4 on the bridge br0" in text) == ("marks on br0." in text) == (action == "tproxy")
        assert "the cgroup no.slice of default does not exist" in text


@pytest.mark.slow
def test_apply_and_compile_print_the_summary(pod):
    text = "apiVersion: meshnet/v1\nkind: Interception\ninbound: {ports: [9000]}\noutbound: {ports: [80, 443]}\n"
    for arguments in (("apply", "-", "--netns", pod.name), ("compile", "-")):
        result = commands.meshnet(*arguments, "-o", "json", text=text)
        assert set(result.data["summary"]) <= set(result.err_lines) and "port 15001" in result.data["summary"][0]
        assert any("outbound.ports" in warning for warning in result.data["warnings"])


def confined(uid):
    clients = f"from: {{users: [{uid}]}}"
    rules = f"{{{clients}, to: {{interfaces: [wg0]}}, action: direct}}, {{{clients}, action: reject}}"
    return host(f"name: vpn{uid}\nrules: [{rules}]")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("address", "uid", "warns"),
    [("127.0.0.1", 7, True), (POD[4], 7, True), ("localhost", 7, True), (REMOTE[4], 7, False), ("[::1]", 8, False)],
)
def test_a_local_upstream_of_confined_clients(pod, servers, address, uid, warns):
    servers.tcp(pod.pod, "upstream", 4, 1080)
    servers.start()
    upstreams = f"upstreams: {{near: {{url: 'socks5://{address}:1080'}}}}"
    relayed = host(f"name: relay\n{upstreams}\nrules: [{{from: {{users: [7]}}, action: proxy, via: near}}]")
    assert not warnings(pod, relayed, "runs on this host")
    assert bool(warnings(pod, confined(uid), "runs on this host")) == warns
    assert not warnings(pod, confined(0), "runs on this host")
