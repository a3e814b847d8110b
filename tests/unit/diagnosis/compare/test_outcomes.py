"""``compare --outcomes`` finds a working script equal to its spec, and shows a connection if it isn't."""

from pathlib import Path

import pytest

import meshnet

RECIPES = Path(__file__).parents[3] / "data" / "recipes"
HOST = "apiVersion: meshnet/v1\nkind: Host\nname: lan\n"
LAN = f"{HOST}rules: [{{from: {{interfaces: [lan0]}}, transport: tcp, action: tproxy, port: 12345}}]\n"
PRE = "iptables -t mangle -A PREROUTING"
SKIP_HOST = f"{PRE} -m addrtype --dst-type LOCAL -j RETURN\n"
TPROXY = f"{PRE} -i lan0 -p tcp -j TPROXY --on-ip 127.0.0.1 --on-port 12345 --tproxy-mark 1\n"
ROUTES = "ip rule add fwmark 1 lookup 100\nip route add local default dev lo table 100\n"


@pytest.fixture
def compare(tmp_path):
    def compare_texts(first, second, **options):
        (tmp_path / "a").write_text(first)
        (tmp_path / "b").write_text(second)
        return meshnet.compare(tmp_path / "a", tmp_path / "b", outcomes=True, **options)

    return compare_texts


def recipe(name):
    return (RECIPES / name).read_text(), (RECIPES / name).with_suffix(".yaml").read_text()


def example(comparison):
    difference = next(family.difference for family in comparison.families if family.difference)
    return " | ".join((str(difference.flow), *difference.assumptions, *difference.outcomes))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
@pytest.mark.parametrize("name", ["v2ray.sh", "v2ray.nft", "redsocks.sh", "mitmproxy.sh", "shadowsocks.sh"])
def test_a_recipe_equals_its_spec(compare, name, backend):
    comparison = compare(*recipe(name), backend=backend)
    assert comparison.equal and not comparison.notes, str(comparison)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "old", "new", "expected"),
    [
        ("v2ray.sh", "PORT=12345", "PORT=12346", "goes to port 12346 by TPROXY | goes to port 12345 by TPROXY"),
        ("v2ray.sh", "in tcp udp", "in tcp", ":80/udp | goes directly to its destination | goes to port 12345"),
        ("v2ray.sh", "ip -6 rule add", "# ", "[2001:db8:1::9]:80/tcp | is dropped | goes to port 12345"),
        ("v2ray.sh", "fwmark 1 table 100", "fwmark 1/1 table 100", "mark 0xff"),
        ("v2ray.sh", "--mark 0xff", "--mark 2", "out via eth0, uid 1000 gid 1000 mark 0x"),
        ("v2ray.sh", "-A OUTPUT -j", "-A OUTPUT -p udp -j", "out via eth0"),
        ("v2ray.sh", "! --dport 53", "", ":53/udp | goes directly"),
        ("v2ray.sh", "DIVERT -j MARK --set-mark 1", "DIVERT -j LOG", "by TPROXY, but only its first packet |"),
        ("v2ray.nft", "ip6 to [::1]:12345", "ip6 to [::1]:1234", "goes to port 1234 by"),
        ("redsocks.sh", "172.16.0.0/12", "172.16.0.0/16", "172.17.0.0:80/tcp | is redirected to port 12346"),
        ("redsocks.sh", "127.0.0.0/8", "", "> 127.0.0.1:80/tcp | is redirected to port 12346 of this host | reaches"),
        ("redsocks.sh", "--uid-owner", "--gid-owner", "out via eth0"),
        ("mitmproxy.sh", "REJECT", "DROP", ":443/udp | from MAC address 02:00:00:00:00:50 | is dropped | is rejected"),
        ("mitmproxy.sh", "00:50 -p tcp", "00:51 -p tcp", "from MAC address"),
        ("mitmproxy.sh", "REDIRECT --to-port 8080", "DNAT --to-destination :8080", "is sent to 203.0.113.9 port 8080"),
        ("shadowsocks.sh", "1.0.2.0/23", "1.0.2.0/24", "> 1.0.3.0:80/tcp | is redirected to port 1080"),
        ("shadowsocks.sh", "CONNMARK --save-mark", "LOG", "/udp | goes to port 1080 by TPROXY, but only its first"),
    ],
)
def test_a_changed_recipe_gets_a_counterexample(compare, name, old, new, expected):
    script, spec = recipe(name)
    assert old in script
    assert expected in example(compare(script.replace(old, new), spec))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "script",
    [
        SKIP_HOST + TPROXY,
        f"{SKIP_HOST}{PRE} -i lan0 -p tcp -j MARK --set-mark 7\n"
        f"{PRE} -p tcp -m mark --mark 7 -j TPROXY --on-port 12345",
        f"ip rule del fwmark 1 lookup 100\n{ROUTES}{SKIP_HOST}{TPROXY}",
        f"ip ru ad pref 5 from all fwmark 0x1 table px\nip r add table px local 0/0 dev lo\n{SKIP_HOST}{TPROXY}",
        f"#!/bin/sh\nip rule add fwmark 1 lookup $(cat /etc/table)\n{SKIP_HOST}{TPROXY}",
        f"{PRE} -d 224.0.0.0/4 -j DROP\n{PRE} -m conntrack --ctstate INVALID -j DROP\n{SKIP_HOST}{TPROXY}",
    ],
)
def test_routes_are_read_or_assumed_and_corner_traffic_is_left_out(compare, script):
    comparison = compare(script, LAN)
    assert comparison.equal, str(comparison)
    assert ("assuming an IPv4 rule" in str(comparison)) == ("ip r" not in script or "$(" in script)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (TPROXY, "> 192.0.2.2:80/tcp | goes to port 12345 by TPROXY | reaches its port on this host"),
        (f"{ROUTES}ip rule del fwmark 1\n{SKIP_HOST}{TPROXY}", "is dropped"),
        (f"{ROUTES}{SKIP_HOST}{PRE} -i lan0 -j MARK --set-mark 1\n{TPROXY}", "/udp | is routed to this host, but"),
        (f"{SKIP_HOST}{TPROXY}iptables -A FORWARD -p icmp -j DROP", ":8/icmp | is dropped"),
        (
            f"{ROUTES}ip rule add iif lan1 table 9\nip route add default dev tun0 table 9\n{SKIP_HOST}{TPROXY}",
            "in via lan1: 192.0.2.1 > 203.0.113.9:80/tcp | goes directly to its destination via tun0",
        ),
    ],
)
def test_what_a_script_does_differently(compare, script, expected):
    assert expected in example(compare(script, LAN))


@pytest.mark.slow
def test_stated_addresses_replace_the_guess(compare):
    script = f"{PRE} -d 10.0.0.0/8 -j RETURN\n{TPROXY}"
    spec = LAN.replace("rules: [", "rules: [{to: {cidrs: [10.0.0.0/8]}, action: direct}, ")
    assert "only IPv4 address is 10.0.0.1;" in str(compare(script, spec))
    assert compare(script, spec, pod=meshnet.PodSettings(addresses=("lan0=10.1.0.1/24",))).equal
    public = meshnet.PodSettings(addresses=("lan0=10.1.0.1/24", "wan0=198.51.100.2/24"))
    assert "> 198.51.100.2:80/tcp" in example(compare(script, spec, pod=public))


def test_source_nat_matters_only_between_scripts(compare):
    with_nat = f"{SKIP_HOST}{TPROXY}iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE\n"
    assert "source NAT" in str(compare(with_nat, LAN))
    assert "to its destination, from 192.0.2.2 |" in example(compare(with_nat, SKIP_HOST + TPROXY))


def test_an_unknown_set_is_undecided_unless_the_difference_is_certain(compare):
    script = f"{SKIP_HOST}{PRE} -m set --match-set unlisted dst -j RETURN\n{TPROXY}"
    (result,) = compare(script, LAN).families
    assert "unlisted" in result.undecided and not result.difference
    assert "is dropped" in example(compare(f"{script}iptables -A OUTPUT -p tcp --dport 25 -j DROP", LAN))


def test_a_sender_has_one_cgroup(compare):
    rule = "iptables -t nat -A OUTPUT -p tcp -m cgroup --path {} -j REDIRECT --to-ports {}\n"
    first, second, nested = rule.format("a", 1), rule.format("b", 2), rule.format("a/c", 3)
    assert compare(first + second + nested, second + first).equal
    assert "cgroup /a/c" in example(compare(first + nested, nested + first))


@pytest.mark.slow
def test_the_full_comparison_also_assumes_the_routes_that_a_file_needs(tmp_path):
    (tmp_path / "a").write_text(SKIP_HOST + TPROXY)
    (tmp_path / "b").write_text(LAN)
    comparison = meshnet.compare(tmp_path / "a", tmp_path / "b")
    assert "routes mark 0x1 to this host" in comparison.notes[0]
    assert not comparison.equal and "dropped" not in str(comparison)
