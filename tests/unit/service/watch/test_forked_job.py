import os
import socket

import pytest

from meshnet.core.model.errors import UsageError
from meshnet.service.watch.forked_job import Failed, ForkRunner


def refuse():
    raise UsageError("wrong", hint="correct it")


@pytest.mark.parametrize(
    ("job", "result"),
    [
        (lambda: 7, 7),
        (refuse, Failed("wrong", ("  next: correct it",))),
        (lambda: os._exit(3), Failed("its process crashed")),
    ],
)
def test_the_end_of_a_job_is_an_event(job, result):
    results = []
    runner = ForkRunner()
    runner.start(job, results.append)
    assert runner.is_busy and not results
    (read,) = runner.readers().values()
    read()
    assert results == [result] and not runner.is_busy


def test_a_waiting_job_keeps_no_listener_open():
    own, childs = socket.socketpair()
    runner = ForkRunner()
    runner.shared_sockets = [childs.fileno()]
    with own, childs:
        own.settimeout(60)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = listener.getsockname()
            runner.start(lambda: childs.send(b"x") and childs.recv(1), print)
        try:
            assert own.recv(1) == b"x"
            socket.create_server(address).close()
        finally:
            own.send(b"x")
            runner.close()
