"""Ask meshnet's own proxies to reset the connections that their rules now refuse. The kernel knows no names."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, ToolError
from meshnet.core.model.value import replace
from meshnet.host.change_results import Changes
from meshnet.host.health.supervised import connect_workers
from meshnet.host.store import read_store
from meshnet.proxy.egress.usage import RESET_REQUEST, SUSPEND_REQUEST

MAX_ANSWER_BYTES = 16


def reset_relayed(namespace: Namespace) -> int:
    """Return how many connections ended. The proxies must have the present specs. Raises MeshnetError."""
    ended = 0
    for entry in read_store(namespace).specs:
        try:
            with connect_workers(namespace, entry.name) as workers:
                for worker in workers:
                    worker.recv(1)  # the reasons for recent failures follow each report
                    worker.send(RESET_REQUEST)
                    ended += int(worker.recv(MAX_ANSWER_BYTES))
        except (OSError, ValueError, TypeError, LookupError) as error:
            message = f"the proxy of {entry.name} gave no valid answer, so its connections stay until it restarts"
            raise ToolError(message) from error
    return ended


def suspend_ports(namespace: Namespace, name: str, ports: Sequence[int]) -> None:
    """Let a spec's workers refuse new clients on these ports until their next plan. Raises ToolError."""
    try:
        with connect_workers(namespace, name) as workers:
            for worker in workers:
                worker.recv(1)  # the reasons for recent failures follow each report
                for port in ports:
                    worker.send(b"%b%d" % (SUSPEND_REQUEST, port))
                    if not worker.recv(MAX_ANSWER_BYTES):
                        raise ConnectionResetError  # an earlier release doesn't know the request
    except (OSError, ValueError) as error:
        message = f"the proxy of {name} doesn't give up port {ports[0]}, which the new rules use for other clients"
        raise ToolError(message, hint="restart that proxy") from error


def with_relayed_reset(changes: Changes, namespace: Namespace) -> Changes:
    """Reset them, and add that to the result of a change."""
    try:
        ended = reset_relayed(namespace)
    except MeshnetError as error:
        return replace(changes, warnings=(*changes.warnings, error.message))
    notices = (*changes.notices, describe_reset(ended)) if ended else changes.notices
    return replace(changes, notices=notices, connections_reset=changes.connections_reset + ended)


def describe_reset(ended: int) -> str:
    noun = "connection" if ended == 1 else "connections"
    return f"reset {ended} relayed {noun}"
