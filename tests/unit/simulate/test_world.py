"""What matches ask of a packet and what targets do to it; that a kernel does the same is tests/netns/test_fuzz.py."""

from __future__ import annotations

import pytest

from meshnet.model.cidr import parse_cidr
from meshnet.model.host import AddressSet, Listener, SetMember
from meshnet.simulate.world import UNSURE
from tests.unit.simulate.pods import CLIENT, CLIENT6, POD, POD6, host, inward, number, outward, path, table, walk


def mangled(*rules, flow=None, on=None):
    return walk(table("mangle", *(f"-A PREROUTING {rule}" for rule in rules)), flow or inward(), on)


@pytest.mark.parametrize(
    ("target", "end"),
    [
        ("DROP", "dropped"),
        ("ACCEPT", "delivered"),
        ("RETURN", "delivered"),
        ("NFQUEUE --queue-num 1", "undecided"),
        ("LOG", "delivered"),
    ],
)
def test_how_it_ends(target, end):
    assert mangled(f"-j {target}").end == end


def test_a_reject_is_told_apart_from_a_drop():
    assert walk(table("filter", "-A INPUT -p tcp -j REJECT --reject-with tcp-reset"), inward()).end == "rejected"


def test_what_goes_on_is_a_hop_all_the_same():
    assert path(mangled("-j LOG", "-p tcp", "-j ACCEPT", "-j DROP")) == [f"mangle PREROUTING {n}" for n in (1, 2, 3)]


@pytest.mark.parametrize(
    ("target", "before", "after"),
    [
        ("--set-mark 0x10", 0xF0F, 0x10),
        ("--set-mark 0x10/0x1f", 0xF0F, 0xF10),
        ("--set-xmark 0x10/0xff", 0xF0F, 0xF10),
        ("--and-mark 0xf", 0xF0F, 0xF),
        ("--or-mark 0x10", 0xF0F, 0xF1F),
        ("--xor-mark 0xff", 0xF0F, 0xFF0),
    ],
)
def test_marks(target, before, after):
    assert mangled(f"-j MARK {target}", flow=inward(mark=before)).hops[0].mark == after


def test_a_mark_goes_to_the_connection_and_back_under_both_masks():
    found = mangled(
        "-j CONNMARK --save-mark --nfmask 0xff --ctmask 0xff",
        "-j MARK --set-mark 0",
        "-j CONNMARK --restore-mark --nfmask 0xf --ctmask 0xf",
        "-m connmark --mark 0x39 -j DROP",
        flow=inward(mark=0x539),
    )
    assert (found.end, found.hops[-1].mark) == ("dropped", 9)


def test_a_connection_s_mark_is_put_without_touching_the_packet_s():
    found = mangled("-j CONNMARK --set-xmark 0x5/0xf", "-m connmark --mark 5 -j DROP", flow=inward(mark=1))
    assert (found.end, found.hops[-1].mark) == ("dropped", 1)


def test_what_isn_t_tracked_has_no_connection():
    rules = table("raw", "-A PREROUTING -j CT --notrack") + table(
        "mangle", "-A PREROUTING -m conntrack --ctstate UNTRACKED -j DROP"
    )
    assert walk(rules, inward()).end == "dropped"
    rules = table("raw", "-A PREROUTING -j NOTRACK") + table("nat", "-A PREROUTING -p tcp -j REDIRECT --to-ports 1")
    assert walk(rules, inward()).port == 80


TPROXY = "-p tcp -j TPROXY --on-port 15006 --on-ip {} --tproxy-mark 0x539"


@pytest.mark.parametrize(("to", "any_address"), [(POD, "0.0.0.0"), (POD6, "::")])
def test_tproxy_gives_the_packet_to_a_socket_and_leaves_its_ends(to, any_address):
    found = mangled(TPROXY.format(any_address), flow=inward(to, source="10.1.0.1" if to == POD else "fd01::1"))
    assert (found.end, found.captured, found.to, found.mark) == ("delivered", True, number(to), 0x539)


def test_tproxy_without_a_listener_drops():
    deaf = host(assume_listeners=False, listeners=(Listener("app", "tcp", 80),))
    assert mangled(TPROXY.format("0.0.0.0"), on=deaf).end == "dropped"
    plain = host(assume_listeners=False, listeners=(Listener("proxy", "tcp", 15006),))
    assert mangled(TPROXY.format("0.0.0.0"), on=plain).end in ("dropped", "rejected", "delivered")


def test_an_action_behind_a_doubtful_condition_is_undecided_but_for_what_changes_nothing():
    assert mangled("-m limit --limit 1/min -j DROP").end == "undecided"
    assert mangled("-m limit --limit 1/min -j LOG").end == "delivered"
    assert mangled("-m limit --limit 1/min -p udp -j DROP").end == "delivered"


def test_a_target_of_nat_is_done_once_for_a_connection():
    rules = table("nat", "-A OUTPUT -p tcp -j REDIRECT --to-ports 1", "-A OUTPUT -p tcp -j REDIRECT --to-ports 2")
    assert (walk(rules, outward()).port, path(walk(rules, outward()))) == (1, ["nat OUTPUT 1"])


def fits(words, flow, on=None):
    """Whether a rule fitted, or None where nobody knows."""
    chain = "OUTPUT" if flow.direction == "out" else "PREROUTING"
    found = walk(table("mangle", f"-A {chain} {words} -j DROP"), flow, on)
    return None if found.end == "undecided" else found.end == "dropped"


ENTERS, SIX, LEAVES = inward(port=8080), inward(POD6, source=CLIENT6), outward(uid=7, gid=8, groups=(9, 10))


@pytest.mark.parametrize(
    ("words", "flow"),
    [
        ("-p tcp", ENTERS),
        (f"-s {CLIENT}", ENTERS),
        (f"-d {POD}/24", ENTERS),
        (f"-s {CLIENT6}/64", SIX),
        ("-i eth0", ENTERS),
        ("-i eth+", ENTERS),
        ("-p tcp --dport 8000:9000", ENTERS),
        ("-p tcp --sport 40000", ENTERS),
        ("-p tcp -m multiport --dports 1,2,8080", ENTERS),
        ("-p tcp -m multiport --ports 40000", ENTERS),
        ("-p tcp --syn", ENTERS),
        ("-m conntrack --ctstate INVALID,NEW", ENTERS),
        ("-m conntrack --ctdir ORIGINAL", ENTERS),
        ("-m state --state NEW", SIX),
        ("-m mark --mark 0x0/0xff", ENTERS),
        ("-m connmark --mark 0", ENTERS),
        ("-m addrtype --dst-type LOCAL", ENTERS),
        ("-m addrtype --dst-type UNICAST,LOCAL --limit-iface-in", ENTERS),
        ("-m iprange --src-range 10.1.0.0-10.1.0.9", ENTERS),
        ("-m owner --uid-owner 7", LEAVES),
        ("-m owner --uid-owner 5-9", LEAVES),
        ("-m owner --gid-owner 8", LEAVES),
        ("-m owner --gid-owner 10 --suppl-groups", LEAVES),
        ("-m owner --socket-exists", LEAVES),
        ("-m owner --uid-owner 7 --gid-owner 8", LEAVES),
    ],
)
def test_a_condition_fits_and_its_opposite_does_not(words, flow):
    assert fits(words, flow) is True
    said = words.split(" ")
    if "--ctdir" in said or "--suppl-groups" in said or said.count("--gid-owner") + said.count("--uid-owner") > 1:
        return  # what has no opposite of its own
    options = [place for place, word in enumerate(said) if word.startswith("-") and word != "--limit-iface-in"]
    assert fits(" ".join([*said[: options[-1]], "!", *said[options[-1] :]]), flow) is False


@pytest.mark.parametrize(
    ("words", "flow"),
    [
        ("-p udp", ENTERS),
        ("-i eth1", ENTERS),
        ("-i veth+", ENTERS),
        ("-p tcp --dport 8081:", ENTERS),
        ("-m conntrack --ctstate ESTABLISHED", ENTERS),
        ("-m conntrack --ctdir REPLY", ENTERS),
        ("-m mark --mark 0x1", ENTERS),
        ("-m owner --uid-owner 8", LEAVES),
        ("-m owner --gid-owner 9", LEAVES),
        ("-m owner --uid-owner 7 --gid-owner 7", LEAVES),
        ("-m addrtype --dst-type MULTICAST", ENTERS),
        ("-m socket --transparent", ENTERS),
        ("-f", ENTERS),
    ],
)
def test_a_condition_that_does_not_fit(words, flow):
    assert fits(words, flow) is False


@pytest.mark.parametrize("words", ["-m limit --limit 5/min", "-m set --match-set nobody dst", "-d example.org"])
def test_what_nobody_knows_is_undecided(words):
    assert fits(words, ENTERS) is None


def test_what_is_known_decides_before_what_is_not():
    assert fits("-m limit --limit 5/min -p udp", ENTERS) is False


def test_a_set_that_is_known():
    blocks = AddressSet("s", ("net",), (SetMember(parse_cidr(f"{POD}/32")), SetMember(parse_cidr("192.0.2.0/24"))))
    on = host(sets=(blocks,))
    assert fits("-m set --match-set s dst", ENTERS, on) is True
    assert fits("-m set --match-set s src", ENTERS, on) is False
    assert fits("-m set ! --match-set s src", ENTERS, on) is True


def test_unsure_is_true_enough_to_be_looked_at():
    assert UNSURE
