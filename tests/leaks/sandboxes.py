"""Keep a sandbox of `meshnet run` open, so that a test can create sockets in it."""

from pathlib import Path

from meshnet.core.kernel.netns import namespace_ref, open_namespace

IDLE_COMMAND = ("--", "sh", "-c", "echo ready; exec sleep infinity")


def open_sandbox(pid):
    """Return the network namespace of the command that the `run` with this pid has started."""
    while children := Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        pid = children[0]
    return open_namespace(namespace_ref(pid=pid))
