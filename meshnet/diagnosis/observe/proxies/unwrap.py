"""``meshnet unwrap``, whose targets are in its arguments or in a stored spec."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import PurePosixPath

from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.core.model.ports import Transport
from meshnet.diagnosis.envoy import MAX_UPSTREAMS, EnvoyListener
from meshnet.diagnosis.observe.proxies.config import ConfigFiles, option_values, parse_endpoint, read_argv
from meshnet.host.store_format import Stored
from meshnet.proxy.unwrap.settings import Unwrap


def is_unwrap(process: Process) -> bool:
    """Its process is named after the script or the interpreter, so only the arguments tell."""
    if process.net_admin and process.name.startswith(("meshnet", "python")):
        with contextlib.suppress(OSError):
            words = (PurePosixPath(word).name for word in read_argv(process.pid)[:12])  # the packed command has 10
            return ("meshnet", "unwrap") in pairwise(words)
    return False


def stored_listeners(stored: Stored, sockets: Sequence[ListeningSocket]) -> Iterator[EnvoyListener]:
    """Yield the open listeners of the stored specs' ``unwrap`` entries."""
    open_ports = {(socket.transport, socket.port) for socket in sockets}
    entries = (
        entry
        for stored_spec in stored.specs
        if isinstance(stored_spec.spec, HostSpec)
        for entry in stored_spec.spec.unwrap
    )
    for entry in (entry for entry in entries if not entry.container):
        for unwrap in (Unwrap.from_entry(entry, transport, 0) for transport in entry.transports):
            ports = sorted(
                {endpoint.port for endpoint in unwrap.listen if (unwrap.transport, endpoint.port) in open_ports}
            )
            for port in ports[:MAX_UPSTREAMS]:
                targets = tuple((target.host, unwrap.target_port(target, port)) for target in unwrap.targets)
                yield _listener(unwrap.transport, port, targets)


def read_listeners(files: ConfigFiles) -> list[EnvoyListener]:
    argv = files.argv
    listens = tuple(filter(None, map(parse_endpoint, option_values(argv, "--listen"))))[:MAX_UPSTREAMS]
    targets = tuple(filter(None, map(parse_endpoint, option_values(argv, "--to"))))[:MAX_UPSTREAMS]
    if not targets or option_values(argv, "--container"):  # a container's addresses aren't this namespace's
        return []
    return [_listener("udp" if "--udp" in argv else "tcp", port, targets) for _, port in listens]


def _listener(transport: Transport, port: int, targets: tuple[tuple[str, int], ...]) -> EnvoyListener:
    return EnvoyListener("", "", port, original_source=True, upstreams=targets, program="unwrap", transport=transport)
