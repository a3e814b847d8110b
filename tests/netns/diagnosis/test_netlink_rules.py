"""Rules that a program writes over netlink, in forms that nft itself refuses or lists wrongly."""

import contextlib
import os
import socket
import struct

import pytest

import meshnet
from meshnet.core.kernel.netlink.client import NETFILTER, attribute, message, nfgenmsg
from tests.netns.rigging.shell import run
from tests.netns.rigging.sites import SERVER, GatewaySite

pytestmark = pytest.mark.root
NEW_RULE, NEW_SET, NEW_ELEMENTS = 6, 9, 12
DROP = ("immediate", [(1, 0), (2, [(2, [(1, 0)])])])
UID, OUT_NAME = (10, 24), (7, 41)  # the key of meta, and the set's type


def encode(value):
    if isinstance(value, list):
        return b"".join(attribute(kind | 0x8000 * isinstance(part, list), encode(part)) for kind, part in value)
    if isinstance(value, str):
        return value.encode() + b"\0"
    return value if isinstance(value, bytes) else struct.pack("!i", value)


def write(namespace, *changes):
    bodies = (message(0xA00 | kind, 0xC05, 0, nfgenmsg(1) + encode([(1, "t"), *parts])) for kind, parts in changes)
    with namespace.entered(), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER) as sock:
        sock.send(message(16, 1, 0, nfgenmsg(0, 10)) + b"".join(bodies) + message(17, 1, 0, nfgenmsg(0, 10)))
        assert [sock.recv(9999)[16:20] for _ in changes] == [bytes(4)] * len(changes)


def is_dropped(namespace, uid):
    with namespace.entered():
        os.seteuid(uid)
        try:
            with socket.socket(type=socket.SOCK_DGRAM) as sock:
                sock.sendto(b"", (SERVER[4], 9))
        except PermissionError:
            return True
        finally:
            os.seteuid(0)
    return False


@pytest.mark.parametrize(("name", "flags"), [("named", 0), ("__set%d", 3)])
@pytest.mark.parametrize(
    ("field", "keys", "is_interval"),
    [
        (UID, [struct.pack("I", 1000), struct.pack("I", 7)], False),
        (UID, [struct.pack("I", 1000), struct.pack("I", 1001)], True),
        (OUT_NAME, [b"wan0".ljust(16, b"\0"), b"br9".ljust(16, b"\0")], False),
    ],
)
def test_the_prediction_agrees_with_the_kernel(name, flags, field, keys, is_interval):
    elements = [(1, [(1, [(1, key)]), (3, index * is_interval)]) for index, key in enumerate(keys)]
    parts = [("meta", [(1, 1), (2, field[0])]), ("lookup", [(1, name), (2, 1), (4, 1)]), DROP, ("counter", [])]
    with contextlib.ExitStack() as stack:
        host = GatewaySite(stack, "nftables").host
        run(host, "nft", "table inet t { chain out { type filter hook output priority 0; }; }")
        write(
            host,
            (NEW_SET, [(2, name), (3, flags | 4 * is_interval), (4, field[1]), (5, len(keys[0])), (10, 1)]),
            (NEW_ELEMENTS, [(2, name), (4, 1), (3, elements)]),
            (NEW_RULE, [(2, "out"), (4, [(1, [(1, kind), (2, data)]) for kind, data in parts])]),
        )
        assert_agreement(host)


def predict(host, uid):
    packet = meshnet.Packet(direction="out", dst=SERVER[4], dport=9, uid=uid)
    return meshnet.explain(packet=packet, netns=f"/proc/{os.getpid()}/fd/{host.fd}").result


def assert_agreement(host):
    assert is_dropped(host, 1000)
    for uid in (1000, 1001, 1256):
        assert predict(host, uid) == ("dropped" if is_dropped(host, uid) else "direct")


def meta(key):
    return "meta", [(1, 1), (2, key)]


def native(*numbers):
    return [struct.pack("I", number) for number in numbers]


def padded(*names):
    return [name.ljust(16, b"\0") for name in names]


DESTINATION = ("payload", [(1, 1), (2, 1), (3, 16), (4, 4)])
MAP_KEYS = {  # what loads the key, its type, and one key or the edges of an interval
    "uid": (meta(10), 24, native(1000)),
    "uids": (meta(10), 24, native(1000, 1001)),
    "name": (meta(7), 41, padded(b"wan0")),
    "prefix": (meta(7), 41, padded(b"wan", b"wao")),
    "state": (("ct", [(1, 1), (2, 0)]), 26, native(8)),
    "addresses": (DESTINATION, 7, [socket.inet_aton(SERVER[4]), socket.inet_aton("223.0.0.0")]),
}


def write_map(host, load, key_type, keys, *, is_named, sets_mark):
    """Write a map that gets its packets dropped, by a jump or by a mark."""
    run(
        host,
        "nft",
        "flush ruleset; table inet t { chain out { type filter hook output priority 0; }; chain stop { drop; }; "
        "chain later { type filter hook output priority 1; meta mark 7 drop; }; }",
    )
    name, flags = ("named", 8) if is_named else ("__map%d", 11)
    data_type = [(6, 19), (7, 4)] if sets_mark else [(6, -256)]
    data = (1, native(7)[0]) if sets_mark else (2, [(1, -3), (2, "stop")])
    elements = [(1, [(1, [(1, key)]), (3, 1) if index else (2, [data])]) for index, key in enumerate(keys)]
    is_ipv4 = [meta(15), ("cmp", [(1, 1), (2, 0), (3, [(1, b"\2")])])]
    parts = [*is_ipv4, load, ("lookup", [(1, name), (2, 1), (3, int(sets_mark)), (4, 1)])]
    parts += [("meta", [(2, 3), (3, 1)])] * sets_mark
    write(
        host,
        (NEW_SET, [(2, name), (3, flags | 4 * len(keys[1:])), (4, key_type), (5, len(keys[0])), *data_type, (10, 1)]),
        (NEW_ELEMENTS, [(2, name), (4, 1), (3, elements)]),
        (NEW_RULE, [(2, "out"), (4, [(1, [(1, kind), (2, data)]) for kind, data in parts])]),
    )


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("sets_mark", [True, False])
def test_maps(is_named, sets_mark):
    with contextlib.ExitStack() as stack:
        host = GatewaySite(stack, "nftables").host
        with host.entered():
            by_index = (meta(5), 20, native(socket.if_nametoindex("wan0")))
        for key in (*MAP_KEYS.values(), by_index):
            write_map(host, *key, is_named=is_named, sets_mark=sets_mark)
            assert_agreement(host)
        write_map(host, meta(7), 41, padded(b"a", b"z"), is_named=is_named, sets_mark=sets_mark)
        assert predict(host, 1000) == "undecided"
