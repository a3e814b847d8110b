import socket

from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.udp.flows import Flow
from meshnet.proxy.udp.outside_port import SocksPort
from meshnet.proxy.wire.socks import datagram_header


def test_a_name_takes_the_replies_of_the_address_that_answered_it():
    flow = Flow("outbound", 1, *4 * [Endpoint("192.0.2.50", 5000)], 0, 0)
    port = SocksPort(1, flow)
    port.add(("a.test", 3478), flow)
    port.sockets = ours, proxy = socket.socketpair(type=socket.SOCK_DGRAM)

    def receiver(*source):
        proxy.send(datagram_header(*source) + b"reply")
        return port.receive(memoryview(bytearray(100)))[0]

    with ours, proxy:
        assert not port.can_tell_apart(("192.0.2.2", 3478))
        assert receiver("192.0.2.1", 3479) is None
        assert receiver("192.0.2.1", 3478) is receiver("::ffff:192.0.2.1", 3478) is flow
        assert receiver("192.0.2.2", 3478) is None
        assert port.can_tell_apart(("192.0.2.2", 3478))
        assert not port.can_tell_apart(("192.0.2.1", 3478))
        assert not port.can_tell_apart(("b.test", 3478))
