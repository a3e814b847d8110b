"""Write a recording by hand, on the router of ``attempts.host``."""

import ssl
from contextlib import suppress
from dataclasses import replace

from meshnet.core.model.observed.recording import ACK, FIN, RST, SYN, Place, Recording, Sighting
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.record.diagnose import diagnose_attempt
from meshnet.diagnosis.observe.recording.contents import classify
from meshnet.diagnosis.pod import PodSettings
from tests.unit.diagnosis.conversations.attempts import NO_RULES, host
from tests.unit.simulate.pods import number

GET = b"GET / HTTP/1.1\r\n\r\n"


def client_hello():
    output = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), output, False, "a.test").do_handshake()
    return output.read()


def status(code, body=b"", length=None):
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (code, length or len(body), body)


class Wire:
    def __init__(self):
        self.packets = []

    def leg(self, client, server, port, *, arrives="", leaves="", client_port=40000):
        """Return a TCP connection that crosses those interfaces."""
        return Leg(self.packets, [(number(client), client_port), (number(server), port)], arrives, leaves)

    def diagnose(self, snapshot=None, place=None, **fields):
        """Ask about the first leg, five seconds after it began."""
        first = self.packets[0]
        snapshot = snapshot or host(NO_RULES)
        symptom = Symptom(4, "tcp", *first.receiver, first.source)
        places = (place or Place("here", snapshot.sockets),)
        recording = Recording(symptom, 5000, tuple(self.packets), places, **fields)
        return diagnose_attempt(replace(snapshot, recording=recording), recording, symptom, PodSettings())


class Leg:
    def __init__(self, packets, ends, arrives, leaves):
        self._packets = packets
        self._ends = ends
        self._links = [arrives, leaves]
        self._numbers = [100_000 * (len(packets) + 1), 900_000_000 + 100_000 * len(packets)]

    def send(self, side, flags=ACK, data=b""):
        """Add one packet. Side 0 is the client, and 1 is the server."""
        other = 1 - side
        numbers = self._numbers
        packet = Sighting(
            4, "tcp", *self._ends[side], *self._ends[other], numbers[side], numbers[other], flags, len(data)
        )
        packet = replace(packet, contents=classify(packet, data))
        for point, link in (("in", self._links[side]), ("out", self._links[other])):
            if link:
                self._packets.append(replace(packet, point=point, link=link, milliseconds=len(self._packets)))
        numbers[side] += len(data) + bool(flags & (SYN | FIN))
        return self

    def connect(self):
        return self.send(0, SYN).send(1, SYN | ACK).send(0)

    def talk(self, *turns):
        """The ends take turns, the client first. A turn is data, FIN, RST, or None for silence."""
        for index, turn in enumerate(turns):
            side = index % 2
            if turn in (FIN, RST):
                self.send(side, turn | ACK)
            elif turn:
                self.send(side, data=turn).send(1 - side)
        return self
