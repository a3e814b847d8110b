"""On a terminal, apply asks before a pod's spec cuts off SSH in the current namespace."""

import contextlib
import os
import pty
import socket

import pytest

from meshnet.testing import Pod
from tests.netns.rigging.commands import MESHNET
from tests.running import TIMEOUT_SECONDS, background, output_of

pytestmark = pytest.mark.slow

SPEC = "apiVersion: meshnet/v1\nkind: Interception\nfamilies: [ipv4]\ninbound: {mode: redirect, excludePorts: [%d]}\n"


@pytest.mark.parametrize(
    ("listeners", "excluded", "redirection", "answer", "asks", "applies"),
    [
        ([22], 9090, "", "\n", True, False),
        ([22], 9090, "", "\x04", True, False),
        ([22], 9090, "", "yes\n", True, True),
        ([22], 9090, "</dev/null", "no\n", False, True),
        ([22], 22, "", "no\n", False, True),
        ([22, 15006], 9090, "", "no\n", False, True),
        ([8080], 9090, "", "no\n", False, True),
    ],
    ids=["enter", "end of input", "yes", "script", "excluded", "proxy listens", "no SSH"],
)
def test_question(listeners, excluded, redirection, answer, asks, applies, tmp_path):
    (tmp_path / "pod.yaml").write_text(SPEC % excluded)
    apply = [*MESHNET, "apply", str(tmp_path / "pod.yaml"), "--backend", "nftables"]
    command = ["setsid", "--wait", "--ctty", "sh", "-c", f'exec "$@" {redirection}', "sh", *apply]
    ours, theirs = pty.openpty()
    with Pod() as host, contextlib.ExitStack() as stack:
        stack.callback(os.close, ours)
        stack.callback(os.close, theirs)
        with host.namespace.entered():
            for port in listeners:
                stack.enter_context(socket.create_server(("", port)))
        os.write(ours, answer.encode())
        with background(command, namespace=host.namespace, stdin=theirs, stdout=theirs, stderr=theirs) as process:
            code = process.wait(TIMEOUT_SECONDS)
        has_rules = bool(output_of(["nft", "list", "tables"], namespace=host.namespace))
        if has_rules:
            output_of([*MESHNET, "remove"], namespace=host.namespace)
        assert (b"Apply it here anyway?" in os.read(ours, 65536)) == asks
        assert (code, has_rules) == (0 if applies else 1, applies)
