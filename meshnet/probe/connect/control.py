"""The control: connect to the application from inside the pod, past the proxy, and see what makes it answer."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Flow
from meshnet.probe.connect.answers import HTTP2_SETTINGS, MAX_RECEIVED_BYTES, Answer, Kind, Opening
from meshnet.probe.connect.request import Request
from meshnet.probe.traffic.client import open_as_sender
from meshnet.probe.traffic.connections import readable, reset_on_close

HANDSHAKE_SECONDS = 2.5
GREETING_SECONDS = 0.5
ANSWER_SECONDS = 3.0
PATIENT_SECONDS = 10.0
"""For a path that must answer, and for a silent application whose answer would decide the result."""

SECOND_TRY_SECONDS = 1.0
PROMPT_SECONDS = 0.05
"""An answer that comes sooner after a request is a reply to it. A later one may be a slow greeting."""

NOTHING = Answer()


@dataclass(frozen=True, slots=True)
class Control:
    """How to talk to the application, its answer, and how long that took. There is no ``answer`` if it is unreachable.

    ``is_echo``: it sends back what it gets.
    """

    opening: Opening = Opening.IF_NEEDED
    answer: Answer | None = None
    seconds: float = 0.0
    is_echo: bool = False


def run_control(flow: Flow, request: Request, seconds: float = ANSWER_SECONDS) -> Control:
    """Return how the application answers on a direct flow, if it does within ``seconds``. Call this in the pod."""
    try:
        first = _wait_then_ask(flow, request, seconds)
    except OSError:
        return Control()
    assert first.answer is not None
    if first.answer.kind is Kind.HTTP2:  # such a server may speak first, but its clients never wait
        return _ask_in_http2(flow, request, seconds) or Control(Opening.HTTP2, first.answer, first.seconds)
    if first.opening is Opening.WAIT:
        return first
    if first.answer.kind is Kind.DATA and first.seconds > GREETING_SECONDS + PROMPT_SECONDS:
        greeting = _ask(flow, b"", first.seconds + SECOND_TRY_SECONDS)
        if greeting.data:
            return Control(Opening.WAIT, greeting, first.seconds)
    if first.answer.is_useful:
        return first
    handshake = _ask(flow, request.first_bytes(Opening.TLS), SECOND_TRY_SECONDS)
    if handshake.is_tls:
        return Control(Opening.TLS, handshake)
    if first.answer.kind is Kind.SILENCE:
        return Control(Opening.IF_NEEDED, first.answer)
    return _ask_in_http2(flow, request, seconds) or first


def _ask_in_http2(flow: Flow, request: Request, seconds: float) -> Control | None:
    start = time.monotonic()
    answer = _ask(flow, request.first_bytes(Opening.HTTP2_REQUEST), seconds, Answer(awaits_status=True))
    if answer.status and HTTP2_SETTINGS.match(answer.data):
        return Control(Opening.HTTP2_REQUEST, answer, time.monotonic() - start)
    return None


def needs_proxy_header(flow: Flow, request: Request) -> bool:
    """Return whether an application that understood nothing so far understands a request after a PROXY header."""
    header = request.proxy_header(source_port=flow.port)
    question = request.first_bytes(Opening.HTTP)
    answer = _ask(flow, header + question, SECOND_TRY_SECONDS)
    if answer.status or not answer.is_useful:
        return answer.is_useful
    # The text may be a complaint about the header, which any other first line would get too.
    return not _ask(flow, header.replace(b"PROXY", b"OTHER") + question, SECOND_TRY_SECONDS).is_useful


def run_line_control(flow: Flow, request: Request) -> Control:
    """Return how the application answers a line that isn't HTTP. Call this in the pod."""
    line = request.first_bytes(Opening.LINE)
    answer = _ask(flow, line, SECOND_TRY_SECONDS)
    return Control(Opening.LINE, answer, is_echo=answer.data == line)


def _wait_then_ask(flow: Flow, request: Request, seconds: float) -> Control:
    with _connection(flow) as sock:
        start = time.monotonic()
        greeting = read_answer(sock, GREETING_SECONDS)
        if greeting.kind is not Kind.SILENCE:
            return Control(Opening.WAIT, greeting, time.monotonic() - start)
        question = request.first_bytes(Opening.HTTP)
        send(sock, question)
        answer = read_answer(sock, seconds)
        return Control(Opening.HTTP, answer, time.monotonic() - start, is_echo=answer.data == question)


def _ask(flow: Flow, question: bytes, seconds: float, start: Answer = NOTHING) -> Answer:
    try:
        with _connection(flow) as sock:
            send(sock, question)
            return read_answer(sock, seconds, start)
    except OSError:
        return Answer()


@contextmanager
def _connection(flow: Flow) -> Iterator[socket.socket]:
    with open_as_sender(flow) as sock:
        sock.bind((format_address(flow.family, flow.source), 0))
        connect(sock, flow)
        yield sock
        reset_on_close(sock, is_on=False)  # many servers log a reset as an error


def connect(sock: socket.socket, flow: Flow, seconds: float = HANDSHAKE_SECONDS) -> None:
    """Connect to the flow's destination, and leave the socket non-blocking. Raises OSError."""
    sock.settimeout(seconds)
    with suppress(ConnectionResetError, BrokenPipeError):  # it was accepted, and closed at once
        sock.connect((format_address(flow.family, flow.destination), flow.port))
    sock.setblocking(False)


def send(sock: socket.socket, data: bytes) -> None:
    with suppress(OSError):  # the next read shows that the other end has closed
        sock.send(data, socket.MSG_NOSIGNAL)


def receive(sock: socket.socket, answer: Answer) -> Answer:
    """Return the answer with whatever has arrived on a non-blocking socket."""
    try:
        return answer.plus(sock.recv(MAX_RECEIVED_BYTES))
    except BlockingIOError:
        return answer
    except OSError:
        return answer.plus(b"")


def read_answer(sock: socket.socket, seconds: float, answer: Answer = NOTHING) -> Answer:
    """Return the first answer, with whatever follows it at once."""
    deadline = time.monotonic() + 2 * seconds  # ``readable`` counts only the time without data
    for _ in readable(sock, seconds=seconds):
        answer = receive(sock, answer)
        if answer.is_final or time.monotonic() > deadline:
            break
    if answer.data:
        time.sleep(PROMPT_SECONDS)
        answer = receive(sock, answer)
    return answer
