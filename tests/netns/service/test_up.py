"""``meshnet up`` with real clients, resolvers and upstream proxies, judged by what the far end sees."""

import contextlib
import ipaddress
import json
import signal
import socket
import ssl
from pathlib import Path

import pytest

from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.host.store import store_path
from meshnet.proxy.runtime.workers import default_worker_count
from meshnet.proxy.wire import dns_message as dns
from tests.netns.rigging.egress import BACKENDS, OTHER, SOCKS
from tests.netns.rigging.egress import office as office
from tests.netns.rigging.home import ISP, LAN, PHONE, RELAY, SERVER, TV, WAN
from tests.netns.rigging.processes import has_ended, kill_all
from tests.netns.rigging.shell import sh
from tests.netns.rigging.sockets import TCP, UDP
from tests.netns.rigging.unwrapping import v2
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]
LAN_RULE = "- {from: {interfaces: [br-lan]}, %s}\n"
UPSTREAM = f'upstreams: {{out: {{url: "{SOCKS}"}}}}\nrules:\n'
ALLOWLIST = "rules:\n" + LAN_RULE % "to: {%s}, action: proxy" + LAN_RULE % "action: reject"
USER, MX = 4242, 15


def is_synthetic(address):
    return any(ipaddress.ip_address(address) in ipaddress.ip_network(one) for one in ("198.18.0.0/15", "2001:2::/48"))


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_lan_goes_through_a_socks_server_without_udp(office, backend):
    office.socks()
    up = office.up("--from-interface", "br-lan", "--proxy", SOCKS, "--backend", backend)
    assert "warning" not in up.output
    destinations = office.watch_uplink()
    assert office.curl("http://a.test/") in RELAY.values()
    for family in (4, 6):
        assert office.visit("b.test", family=family) in RELAY.values()
        assert office.fetch(SERVER[family]) == RELAY[family]
        assert office.visit("b.test", family=family, kind=UDP) == office.fetch(SERVER[family], kind=UDP) == "refused"
        for kind in (TCP, UDP):
            assert is_synthetic(office.resolve("c.test", family, server=LAN[family], kind=kind))
    assert office.resolve("nas.lan") == TV[4]
    assert destinations() == {RELAY[4]}
    assert office.names_at_isp() == set()
    assert up.output.count("warning: no resolver can be asked") == 1
    for family in (4, 6):
        for kind in (TCP, UDP):
            assert is_synthetic(office.resolve("a.test", family, server=ISP[family], kind=kind))
            assert office.resolve("c.test", family, server=ISP[family], kind=kind) is None
    assert b"mail" in office.query("a.test", MX, server=ISP[4])
    assert destinations() == {RELAY[4]}
    assert up.stop() == 0
    assert office.visit("a.test") == PHONE[4]


def test_udp_goes_through_a_socks_server_that_carries_it(office):
    office.socks_with_udp()
    office.up("--from-interface", "br-lan", "--proxy", SOCKS)
    destinations = office.watch_uplink()
    for family in (4, 6):
        assert office.fetch(SERVER[family], kind=UDP) == RELAY[family]
        assert office.visit("a.test", family=family, kind=UDP) in RELAY.values()
    assert destinations() == {RELAY[4]}


def test_some_domains_go_through_squid_with_a_password(office):
    office.squid("s3cret")
    office.write("work.txt", "server=/a.test/192.0.2.1\n")
    secret = office.write("corp.secret", "wrong\n")
    secret.chmod(0o600)
    upstreams = f'upstreams: {{corp: {{url: "http://{RELAY[4]}:3128", user: bob, passwordFile: corp.secret}}}}\n'
    rule = LAN_RULE % "to: {domainFiles: [work.txt]}, action: proxy, via: corp"
    up = office.up(office.spec(f"{upstreams}rules:\n{rule}"))
    destinations = office.watch_uplink()
    assert "407" in office.curl("http://a.test/", "-i")
    up.expect("connections through corp fail")
    assert "wrong user name or password" in up.output
    assert [fault["kind"] for fault in office.status()["health"][0]["faults"]] == ["upstream-failing"]
    office.write("corp.secret", "s3cret\n").chmod(0o600)
    wait_until(lambda: office.curl("http://www.a.test/").partition(" ")[0] in RELAY.values())
    assert office.visit("a.test", 443) in RELAY.values()
    assert office.visit("a.test", kind=UDP) == "refused"
    assert destinations() == {RELAY[4]}
    assert (office.resolve("b.test"), office.visit("b.test")) == (SERVER[4], PHONE[4])
    assert office.names_at_isp() == {"b.test"}
    assert office.meshnet("doctor", "--save", str(office.folder / "snapshot")).code == 0
    with office.router.entered():
        stored = store_path(office.router).read_text()
    assert "s3cret" not in stored + up.output + json.dumps(office.status()) + (office.folder / "snapshot").read_text()


@pytest.mark.parametrize("backend", BACKENDS)
def test_one_user_goes_through_a_proxy_with_dns(office, backend):
    office.socks("-u", "bob", "-P", "s3cret")
    url = SOCKS.replace("//", "//bob:s3cret@")
    up = office.up("--from-user", USER, "--proxy", url, "--backend", backend, "--log", office.folder / "log")
    destinations = office.watch_uplink()
    assert office.curl("http://a.test/", uid=USER) in RELAY.values()
    assert office.fetch(SERVER[6], host=office.router, uid=USER) == RELAY[6]
    assert office.fetch(SERVER[4], kind=UDP, host=office.router, uid=USER) == "refused"
    assert (destinations(), office.names_at_isp()) == ({RELAY[4]}, set())
    assert office.curl("http://b.test/", "-4", uid=USER + 1) == WAN[4]
    for pid in (up.process.pid, *up.workers()):
        assert b"s3cret" not in Path(f"/proc/{pid}/cmdline").read_bytes()
    for pid in up.workers():
        assert f"Uid:\t{PROXY_ID}\t{PROXY_ID}" in Path(f"/proc/{pid}/status").read_text()
    wait_until(lambda: "a.test" in (office.folder / "log").read_text())
    record = next(one for one in map(json.loads, (office.folder / "log").read_text().splitlines()) if one["host"])
    assert (record["host"], record["port"], record["allowed"]) == ("a.test", 80, True)


@pytest.mark.parametrize(("password", "reason"), [("wrong", "wrong user name or password"), (None, "refused")])
def test_a_failing_upstream_gives_one_line_and_no_connection(office, password, reason):
    if password:
        office.socks("-u", "bob", "-P", "s3cret")
    up = office.up("--from-interface", "br-lan", "--proxy", SOCKS.replace("//", f"//bob:{password}@"), "--workers", 1)
    destinations = office.watch_uplink()
    assert [office.visit("a.test"), office.fetch(SERVER[4]), office.fetch(SERVER[6], kind=UDP)] == ["refused"] * 3
    (line,) = [line for line in up.output.splitlines() if "fail, and" in line]
    assert SOCKS in line and reason in line
    assert destinations() == {RELAY[4]}
    assert office.meshnet("status", "--strict").code == 1


def test_an_allowlist_lets_nothing_else_out(office):
    office.serve(office.router, {4: LAN[4]}, 80)
    allowed = "domains: [a.test, router.test, metadata.test, loop.test, missing.test], ports: [80, 443]"
    office.up(office.spec(ALLOWLIST % allowed))
    destinations = office.watch_uplink()
    assert {office.visit("a.test"), office.visit("a.test", kind=UDP)} <= set(WAN.values())
    assert office.resolve("missing.test") is None
    for name in ("www.a.test", "b.test", "other.test", "router.test", "metadata.test", "loop.test", "nas.lan"):
        assert office.visit(name) == office.visit(name, kind=UDP) == "refused", name
    assert office.visit("a.test", 8080) == office.fetch(SERVER[4]) == office.fetch("198.18.7.7") == "refused"
    assert not dns.answered_addresses(office.query("secret.other.test", dns.TXT, server=OTHER[4]))
    office.query("a.test", MX, server=OTHER[4])  # the host's resolver answers instead
    office.query("a b.other.test")
    assert destinations() <= {ISP[4], *SERVER.values()}
    assert office.names_at_isp() == {"a.test", "router.test", "metadata.test", "loop.test", "missing.test"}
    allowing, rejecting = office.status()["specs"][0]["rules"]
    assert (allowing["action"], allowing["busiest"][0]["connections"]) == ("proxy", 2)
    assert {"b.test", "secret.other.test"} <= {one["name"] for one in rejecting["refused"]}
    assert "rules[1], refused: " in office.meshnet("status").out


def test_the_proxy_cannot_be_used_without_the_rules(office):
    office.up(office.spec(ALLOWLIST % "domains: [a.test]"))
    port = office.status()["health"][0]["ports"][0]
    assert office.fetch(LAN[4], port) == office.fetch(WAN[4], port, host=office.relay) == "refused"


def test_another_site_on_the_same_address_is_refused(office):
    up = office.up(office.spec(ALLOWLIST % "domains: [a.test]"))
    listener = office.socket(office.internet, SERVER[4])
    listener.bind((SERVER[4], 8443))
    listener.listen()
    for name, is_allowed in (("a.test", True), ("b.test", False)):
        client, outgoing = office.socket(office.phone, SERVER[4]), ssl.MemoryBIO()
        with contextlib.suppress(ssl.SSLWantReadError):
            ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
        client.connect((office.resolve("a.test"), 8443))
        client.send(outgoing.read())
        received = b""
        with listener.accept()[0] as server, contextlib.suppress(ConnectionResetError):
            received = server.recv(4096)
        assert (name.encode() in received) == is_allowed
    up.expect("rejects the TLS server name b.test")


def test_rules_keep_their_order_for_each_sender(office):
    office.socks()
    rules = [
        '- {from: {macs: ["02:00:00:00:00:50"]}, to: {domains: [b.test]}, action: reject}\n',
        '- {from: {macs: ["02:00:00:00:00:50"]}, action: direct}\n',
        "- {to: {cidrs: [private]}, action: direct}\n",
        "- {to: {domains: [other.test, tv.test]}, action: direct}\n",
        LAN_RULE % 'to: {domains: ["*.a.test", "b.test:443"]}, action: reject',
        LAN_RULE % "action: proxy, via: out",
    ]
    office.up(office.spec(UPSTREAM + "".join(rules)))
    assert [office.visit(name, host=office.tv) for name in ("www.a.test", "b.test")] == [TV[4], "refused"]
    assert office.visit("other.test") in WAN.values()
    assert office.resolve("tv.test") == TV[4]
    assert office.visit("www.a.test") == office.visit("b.test", 443) == "refused"
    assert {office.visit("a.test"), office.visit("b.test")} <= set(RELAY.values())
    assert office.names_at_isp() == {"www.a.test", "other.test", "tv.test"}


def test_cached_answers_survive_restarts_and_a_crash_stops_the_traffic(office):
    spec = office.spec(ALLOWLIST % "domains: [a.test, other.test]")
    up = office.up(spec)
    address = office.resolve("a.test")
    kill_all(up.workers())
    assert office.fetch(address) in WAN.values()
    up.expect("killed by signal 9")
    wait_until(lambda: len(up.workers()) == default_worker_count())  # one that is still starting isn't listed
    workers = up.workers()
    up.stop(signal.SIGKILL)
    wait_until(lambda: all(map(has_ended, workers)))
    destinations = office.watch_uplink()
    assert office.fetch(address) == office.fetch(SERVER[4]) == "refused"
    assert not destinations()
    assert office.status()["health"][0]["state"] == "stopped"
    office.up(spec)
    assert office.resolve("other.test") != address
    assert office.fetch(address, 443) in WAN.values()  # only a.test has that port


def test_a_reload_and_a_flush_keep_open_connections(office):
    office.write("names.txt", "a.test\n")
    spec = office.spec(ALLOWLIST % "domainFiles: [names.txt]")
    up = office.up(spec)
    workers = up.workers()
    assert len(workers) == default_worker_count()  # they have all left root before `ready`
    listener, client = office.socket(office.internet, SERVER[4]), office.socket(office.phone, SERVER[4])
    listener.bind((SERVER[4], 8443))
    listener.listen()
    client.connect((office.resolve("a.test"), 8443))
    server = office.stack.enter_context(listener.accept()[0])
    assert office.visit("b.test") == "refused"
    office.write("names.txt", "0.0.0.0 b.test\n")
    wait_until(lambda: office.visit("b.test") in WAN.values())
    assert office.visit("a.test") == "refused"
    office.write("names.txt", "<html>error</html>\n")
    up.expect("keeping the previous content")
    spec.write_text(spec.read_text().replace("domainFiles: [names.txt]", "domains: [other.test]"))
    spec.write_text(spec.read_text() + f"- {{from: {{users: [{USER}]}}, action: proxy}}\n")
    up.process.send_signal(signal.SIGHUP)
    wait_until(lambda: office.visit("other.test") in WAN.values())
    assert office.fetch(SERVER[4], host=office.router, uid=USER) == WAN[4]
    sh(office.router, "nft flush ruleset")
    up.expect("restored office")
    assert office.visit("b.test") == "refused"
    client.send(b"still open")
    assert (server.recv(100), sorted(up.workers())) == (b"still open", sorted(workers))


def test_a_policy_file_is_reloaded(office):
    policy = office.write("policy", "")
    office.up("--from-interface", "br-lan", "--policy", policy)
    assert (office.visit("a.test"), office.names_at_isp()) == ("refused", set())
    office.write("policy", "allow *.test\ndeny b.test\n")
    wait_until(lambda: office.visit("a.test") in WAN.values())
    assert office.visit("b.test") == "refused"


def test_a_finished_lookup_is_no_open_connection(office):
    up = office.up("--from-user", USER, "--policy", office.write("policy", "allow a.test\n"))
    office.curl("b.test", uid=USER)
    office.write("policy", "allow a.test b.test\n")
    up.expect("reloaded")
    assert "may hang" not in up.output


def test_a_policy_edit_is_retried_after_another_change_is_confirmed(office):
    up = office.up("--from-interface", "br-lan", "--policy", office.write("policy", "allow a.test b.test\n"))
    other = office.spec(f"rules: [{{from: {{users: [{USER}]}}, to: {{ports: [9]}}, action: reject}}]")
    assert office.meshnet("apply", str(other), "--confirm-within", "120").code == 0
    office.write("policy", "allow a.test\n")
    up.expect("waiting for confirmation")
    wait_until(lambda: office.status()["has_faults"])
    assert office.meshnet("confirm").code == 0
    wait_until(lambda: office.visit("b.test") == "refused")
    assert office.visit("a.test") in WAN.values()


def test_two_commands_run_together_but_not_for_one_spec(office):
    office.socks()
    first = office.up("--from-interface", "br-lan", "--allow", "a.test")
    office.up("--from-user", USER, "--proxy", SOCKS)
    again = office.meshnet("up", "--from-interface", "br-lan")
    assert again.code and "already runs the spec up-br-lan" in again.err
    assert office.visit("a.test") in WAN.values()
    assert first.stop(signal.SIGINT) == 0
    assert office.curl("http://a.test/", uid=USER) in RELAY.values()
    assert [spec["name"] for spec in office.status()["specs"]] == [f"up-{USER}"]


def test_apply_alone_stops_the_traffic_and_says_so(office):
    spec = office.spec(UPSTREAM + LAN_RULE % "action: proxy, via: out" + "names: {ipv4: 198.51.96.0/20}")
    result = office.meshnet("apply", str(spec))
    assert "still has to be started" in result.err and "Set names.ipv4" in " ".join(result.err.split())
    assert office.fetch(SERVER[4]) == "refused"
    assert office.meshnet("status", "--strict").code == office.meshnet("doctor").code == 1


@pytest.mark.parametrize("backend", BACKENDS)
def test_verify_explain_and_doctor_know_names(office, backend):
    office.socks()
    rules = LAN_RULE % "to: {domains: [b.test]}, action: reject" + LAN_RULE % "action: proxy, via: out"
    spec = office.spec(UPSTREAM + rules + f"- {{from: {{users: [{USER}]}}, to: {{domains: [a.test]}}, action: proxy}}")
    up = office.up(spec, "--backend", backend)
    verified = office.meshnet("verify", str(spec))
    assert verified.code == 0, verified.out
    for source in ([str(spec)], ["--pid", str(up.process.pid)]):
        packet = ["--in", "--iface", "br-lan", "--src", PHONE[4], "--dport", "443", "-o", "json"]
        results = (
            json.loads(office.meshnet("explain", *source, *packet, "--dst", one).out) for one in ("a.test", "B.test")
        )
        assert [(one["result"].rpartition("-")[2], one["by_name"]["rule"]) for one in results] == [
            ("proxy", "rules[1]"),
            ("rejected", "rules[0]"),
        ]
    allowed = office.meshnet("doctor", "--from", PHONE[4], "--to", "a.test:80")
    assert allowed.code == 0 and "through out" in allowed.out and "should see" not in allowed.out
    rejected = office.meshnet("doctor", "--from", PHONE[4], "--to", "b.test:80")
    assert rejected.code == 1 and "rules[0] of office rejects b.test" in rejected.out
    assert office.names_at_isp() == set()
    tried = office.meshnet("doctor", "--from", str(USER), "--to", "a.test:80", "--try")
    assert tried.code == 0 and "works (observed)" in tried.out, tried.out


def test_the_unit_serves_a_folder_with_a_port_range_across_a_reboot(office):
    entry = '{listen: "10.9.0.1:27015-27018", to: ["127.0.0.1"], trust: [10.9.0.1], transport: all}'
    office.spec(f"unwrap: [{entry}]\n" + ALLOWLIST % "domains: [a.test]")
    for port in (27015, 27018):
        office.serve(office.router, {4: "127.0.0.1"}, port)
    for _ in range(2):
        unit = office.up("--dir", office.folder, command="watch")
        assert office.visit("a.test") in WAN.values()
        unit.expect("waiting: cannot listen on 10.9.0.1")
        assert office.meshnet("status", "--strict").code == 1
        sh(office.router, "ip addr add 10.9.0.1/32 dev lo")  # the tunnel comes up
        unit.expect("from 10.9.0.1:27015-27018", 2)
        for port, kind in ((27015, TCP), (27018, TCP), (27015, UDP), (27018, UDP)):
            sender = office.socket(office.router, "10.9.0.1", kind)
            sender.connect(("10.9.0.1", port))
            sender.send(v2("192.0.2.77", 40001, udp=kind == socket.SOCK_DGRAM) + b"hello")
            assert sender.recv(4096).endswith(b"192.0.2.77")
        assert office.meshnet("status", "--strict").code == 0
        assert unit.stop() == 0
        assert office.fetch(SERVER[4]) == "refused"
        sh(office.router, "ip addr del 10.9.0.1/32 dev lo")
        assert office.meshnet("remove").code == 0


def test_unwrap_shifts_a_range_of_ports(office):
    entry = '{listen: "127.0.0.1:37015-37016", to: "127.0.0.1:27015-27016", trust: 127.0.0.1, transport: all}'
    office.serve(office.router, {4: "127.0.0.1"}, 27016)
    office.up(office.spec(f"unwrap: [{entry}]\n"))
    for kind in (TCP, UDP):
        sender = office.socket(office.router, "127.0.0.1", kind)
        sender.connect(("127.0.0.1", 37016))
        sender.send(v2("192.0.2.77", 40001, udp=kind == UDP) + b"hello")
        assert sender.recv(4096).endswith(b"192.0.2.77")


@pytest.mark.parametrize(("is_exempt", "br_netfilter"), [(False, 1), (True, 1), (False, 0)])
def test_a_warning_says_if_neighbours_on_a_bridge_would_meet_at_the_upstream(office, is_exempt, br_netfilter):
    sh(office.router, f"ip link set br-lan type bridge nf_call_iptables {br_netfilter}")
    exemption = '{to: {cidrs: ["192.168.1.0/24"]}, action: direct}'
    spec = office.spec(UPSTREAM + f"- {exemption}\n" * is_exempt + LAN_RULE % "action: proxy, via: out")
    warnings = json.loads(office.meshnet("apply", str(spec), "-o", "json").out)["warnings"]
    assert any(exemption in warning for warning in warnings) == (br_netfilter and not is_exempt)
