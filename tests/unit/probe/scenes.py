"""A made-up pod at 10.0.0.2 with a proxy and a web server, for testing verify's decisions without a kernel."""

from dataclasses import replace

from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.core.rules.packet import ACK
from meshnet.probe.connect.answers import Answer
from meshnet.probe.connect.request import Request
from meshnet.probe.legs.scene import Attachment, Identity, Scene
from tests.unit.probe.layouts import make_layout, number

POD, NEIGHBOUR, REMOTE, LOCALHOST, PASSTHROUGH = map(
    number, ("10.0.0.2", "10.0.0.253", "203.0.113.16", "127.0.0.1", "127.0.0.6")
)
LAYOUT = replace(make_layout(families=(4,)), own_addresses=frozenset({(4, POD)}), used_addresses=frozenset({(4, POD)}))
ETH0 = Attachment("eth0", 4, POD, NEIGHBOUR, REMOTE, ("eth0",))
PROXY = Process(10, "envoy", 1337, 1337, net_admin=True)
WEB = Process(20, "web", 1000, 1001)
INBOUND = ListeningSocket("tcp", 4, None, 15006, 1337, transparent=True, process=PROXY)
OUTBOUND = ListeningSocket("tcp", 4, None, 15001, 1337, process=PROXY)
APPLICATION = ListeningSocket("tcp", 4, None, 8080, 1000, process=WEB)
FLOW = Flow("in", 4, "tcp", REMOTE, POD, port=8080, interface="eth0")
REQUEST = Request(FLOW, REMOTE, True, "0123456789abcdef", (APPLICATION,))

SILENCE = Answer()
CLOSED = Answer(is_closed=True)
GREETING = Answer(b"220 hello\n")
TLS = Answer(b"\x16\x03\x03")
SETTINGS = Answer(bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))


def scene(*applications, **fields):
    listeners = (INBOUND, OUTBOUND, *(applications or [APPLICATION]))
    return replace(Scene((ETH0,), listeners, (INBOUND, OUTBOUND), Identity(1337, 1337)), **fields)


def http(status):
    return Answer(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status)


def segment(source, destination, flags=ACK, **fields):
    """Each end is (address, port)."""
    return Segment("tcp", 4, source[0], destination[0], source[1], destination[1], flags, **fields)


def assert_verdict(result, expected):
    """``expected`` is the status, and then after "|" each piece of text that the problem or the fix must have."""
    status, *pieces = expected.split("|")
    text = f"{result.problem} fix: {result.fix or 'none'}"
    assert result.status == status and all(piece in text for piece in pieces), result
