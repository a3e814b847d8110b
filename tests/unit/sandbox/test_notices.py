import contextlib
import os
import sys

from meshnet.sandbox.notices import flush_notices, print_notice


def test_messages_wait_in_order_while_stderr_is_full(monkeypatch):
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with contextlib.suppress(BlockingIOError):
        while os.write(writer, bytes(4096)):
            pass
    with open(reader, "rb", buffering=0) as pipe, open(writer, "w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        print_notice("one")
        print_notice("two")
        assert set(pipe.readall()) == {0}
        flush_notices()
        assert pipe.readall() == b"meshnet: one\nmeshnet: two\n"
