from random import Random

import pytest

from meshnet.core.model.observed.recording import MAX_CONTENTS, Sighting
from meshnet.diagnosis.observe.recording.budget import FLOW_PACKETS_PER_SECOND, PACKETS_PER_SECOND, Budget
from meshnet.diagnosis.observe.recording.contents import classify
from meshnet.proxy.wire import dns_message
from tests.unit.diagnosis.doctor.record.wire import client_hello

QUERY = dns_message.build_query("a.test", dns_message.A)
MESSAGES = {
    "proxy-header:7 http-request:0": b"PROXY TCP4 10.0.0.1 10.0.0.2 7 8\r\nGET / HTTP/1.1\r\n\r\n",
    "http-head:1": b"HEAD http://a.test/ HTTP/1.0\r\n\r\n",
    "http-chunked:200 data:0 http-end:0": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n",
    "http-status:503": b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 No\r\n\r\n",
    "socks-hello:1 socks5:1 tls-hello:0": b"\5\1\0\5\1\0\3\6a.test\0P" + client_hello(),
    "socks-choice:0 socks5:5": b"\5\0\5\5\0\1" + bytes(6),
    "socks5:0 ssh:0": b"\5\0\0\1" + bytes(6) + b"SSH-2.0-x\r\n",
    "tls-alert:48": b"\x15\3\3\0\2\2\x30",
    "tls-close:0": b"\x14\3\3\0\1\1\x17\3\3\0\x13" + bytes(19),
    "dns-query:0": len(QUERY).to_bytes(2) + QUERY,
}


def classes(data, transport="tcp"):
    return classify(Sighting(4, transport, 1, 2, 3, 4, 5, size=len(data)), data)


@pytest.mark.parametrize("expected", MESSAGES)
def test_classes(expected):
    assert " ".join(f"{one.kind}:{one.code}" for one in classes(MESSAGES[expected])) == expected


def test_damaged_messages_fit_in_a_snapshot():
    random = Random(1)
    for _ in range(3000):
        data = bytearray(random.choice(list(MESSAGES.values()))[: random.randint(1, 80)] * random.choice((1, 20)))
        data[random.randrange(len(data))] = random.choice((0, 1, 5, 255))
        contents = classes(bytes(data), random.choice(("tcp", "udp")))
        assert 0 < len(contents) <= MAX_CONTENTS and all(0 <= one.code <= 0xFFFF for one in contents)


def test_a_bulk_flow_is_paused_and_a_flood_leaves_a_known_gap():
    budget = Budget()
    assert sum(budget.count((80, 9999), 10) for _ in range(FLOW_PACKETS_PER_SECOND + 1)) == 1
    assert list(budget.muted) == [(80, 9999)] and not budget.blind
    assert sum(budget.count((80, port), 20) for port in range(PACKETS_PER_SECOND)) == 1
    assert budget.is_narrow and budget.advance(5000)
    assert (budget.muted, budget.is_narrow, budget.blind) == ({}, False, [(20, 5000)])
