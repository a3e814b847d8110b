"""Run a three-member ZooKeeper ensemble, the classic example of an application that needs real peer addresses.

Each member listens for its peers only on its pod's address, so a sidecar that connects to loopback cannot reach it. A
sidecar that hides the source makes all peers appear to have the same unknown address.
"""

from __future__ import annotations

import re
import socket
import time

from meshnet.core.model.cidr import format_address, parse_address
from meshnet.core.model.errors import ToolError
from meshnet.lab.diagram.packets import parse_frame
from meshnet.lab.runs.testbed import Testbed
from meshnet.lab.testbed.capture import Frame
from meshnet.lab.testbed.client import Endpoints, open_socket
from meshnet.lab.testbed.installed import java_binary, zookeeper_classpath
from meshnet.lab.testbed.process import Child, wait_until_ready
from meshnet.lab.testbed.servers import is_listening, launch_server
from meshnet.lab.testbed.topology import ADDRESSES, address

MAIN_CLASS = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
CLIENT_PORT = 2181
PEER_PORT = 2888
ELECTION_PORT = 3888
START_SECONDS = 60.0
MAX_FAILED_ROUNDS = 4
"""Give up after this many election rounds (0.2 to 0.8 s each) without any contact between members. If a member is
reachable at all, the first round reaches it."""

QUORUM_SECONDS = 40.0
"""Timeout for members that can reach each other. On two cores, they form a quorum two seconds after starting."""

POLL_SECONDS = 0.1

WORK_DIRECTORY = "/dev/shm"  # noqa: S108  private to each server (see core/kernel/process/mounts.py)
REQUEST_PATTERN = re.compile(r"Received connection request from /?\[?([0-9a-f.:]+)\]?:\d+")


def run_ensemble(testbed: Testbed) -> str:
    """Start the members and return the outcome.

    Returns:
        ``"no quorum"``: The election failed.
        ``"each other"``: Every member sees the real addresses of its peers.
        A comma-separated list of addresses: The members see these instead of the real ones.
    """
    children = {pod: _start_member(testbed, number, pod) for number, pod in enumerate(testbed.pods, start=1)}
    for pod, child in children.items():
        testbed.applications[f"member in {pod}"] = child
    for child in children.values():  # wait only now, so that the members start in parallel
        wait_until_ready(child, lambda child: is_listening(child.pid, ELECTION_PORT), START_SECONDS)
    has_quorum = _wait_for_quorum(testbed, list(children.values()))
    testbed.take_snapshot()
    if not has_quorum:
        return "no quorum"
    peers = logged_peers("".join(child.stderr for child in children.values()))
    if not peers:
        raise ToolError(
            "ZooKeeper formed a quorum, but no peer addresses were found in its logs", detail=_log_tails(children)
        )
    unknown_peers = sorted(peers - {address(pod, testbed.family) for pod in testbed.pods})
    return ", ".join(unknown_peers) or "each other"


def _wait_for_quorum(testbed: Testbed, members: list[Child]) -> bool:
    """Wait for a quorum. Return False on timeout, or once every member has repeatedly failed to reach any peer."""
    initial_failures = [_failed_rounds(member) for member in members]
    deadline = time.monotonic() + QUORUM_SECONDS
    while not _has_quorum(testbed):
        all_keep_failing = all(
            _failed_rounds(member) - initial >= MAX_FAILED_ROUNDS
            for member, initial in zip(members, initial_failures, strict=True)
        )
        # A member logs each peer that connects to it.
        are_isolated = all_keep_failing and not logged_peers("".join(member.stderr for member in members))
        if are_isolated or time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def configuration(hosts: list[str]) -> str:
    """Return the text of zoo.cfg for members at the given addresses."""
    bracketed = [f"[{host}]" if ":" in host else host for host in hosts]
    servers = [f"server.{number}={host}:{PEER_PORT}:{ELECTION_PORT}" for number, host in enumerate(bracketed, start=1)]
    lines = (
        f"dataDir={WORK_DIRECTORY}/data",
        f"clientPort={CLIENT_PORT}",
        "tickTime=250",
        # A follower that connects before the leader is ready gets no error, because the sidecar accepts the
        # connection. The follower then waits for initLimit ticks before retrying, so use a low limit.
        "initLimit=4",
        "syncLimit=10",
        "admin.enableServer=false",
        "4lw.commands.whitelist=srvr",
        *servers,
    )
    return "\n".join(lines) + "\n"


def _start_member(testbed: Testbed, number: int, pod: str) -> Child:
    """Start the member with id ``number`` in a pod, without waiting for it to be ready."""
    hosts = [address(name, testbed.family) for name in testbed.pods]
    java = [
        java_binary(),
        "-Xmx128m",
        "-XX:+UseSerialGC",
        "-XX:TieredStopAtLevel=1",
        "-XX:-UsePerfData",  # would create a file in /tmp
        f"-Djava.io.tmpdir={WORK_DIRECTORY}/temporary",
        "-Dzookeeper.jmx.log4j.disable=true",
        "-Dzookeeper.fastleader.maxNotificationInterval=800",  # milliseconds (the default is a minute)
        "-Djava.net.preferIPv4Stack=" + ("true" if testbed.family == 4 else "false"),
    ]
    uid = testbed.variant.application.uid
    child = launch_server(
        f"zookeeper in {pod}",
        [*java, "-cp", zookeeper_classpath(), MAIN_CLASS, "zoo.cfg"],
        testbed.topology[pod],
        files={"zoo.cfg": configuration(hosts), "data/myid": f"{number}\n"},
        directories=("data", "temporary"),
        uid=uid,
        gid=uid,
        ready=lambda _child: True,
    )
    testbed.stop_on_exit(child)
    return child


def _has_quorum(testbed: Testbed) -> bool:
    """Return whether one member is the leader and all others are followers."""
    modes = [_member_mode(testbed, pod) for pod in testbed.pods]
    return modes.count("leader") == 1 and modes.count("follower") == len(modes) - 1


def _member_mode(testbed: Testbed, pod: str) -> str:
    """Return a member's mode, such as ``leader``, or "" if it has none. Uses loopback to bypass the sidecar."""
    endpoints = Endpoints(
        testbed.topology[pod], testbed.family, "127.0.0.1" if testbed.family == 4 else "::1", CLIENT_PORT
    )
    try:
        with open_socket(endpoints) as sock:
            sock.settimeout(2.0)
            sock.connect((endpoints.host, endpoints.port))
            sock.sendall(b"srvr")  # ZooKeeper's status command
            sock.shutdown(socket.SHUT_WR)
            response = b"".join(iter(lambda: sock.recv(4096), b"")).decode(errors="replace")
    except OSError:
        return ""
    return next((line.partition(": ")[2] for line in response.splitlines() if line.startswith("Mode: ")), "")


def logged_peers(log: str) -> set[str]:
    """Return the source addresses of the connection requests in a ZooKeeper log."""
    return {format_address(*parse_address(host)) for host in REQUEST_PATTERN.findall(log)}


def _failed_rounds(member: Child) -> int:
    """Return how many of a member's election rounds have timed out."""
    return member.stderr.count("Notification time out")


def _log_tails(children: dict[str, Child]) -> str:
    return "\n".join(child.stderr[-2000:] for child in children.values())


def is_inbound_election_handshake(frame: Frame) -> bool:
    """Return whether a frame is a SYN to the first pod's leader election port, or the reply to such a SYN.

    The report draws only these frames. They show the source address that ZooKeeper sees for the other members.
    """
    segment = parse_frame(frame)
    if segment is None:
        return False
    local_addresses = (*ADDRESSES["pod"].values(), *ADDRESSES["loopback"].values())
    if segment.kind == "SYN":
        return segment.destination in local_addresses and segment.destination_port == ELECTION_PORT
    is_reply = segment.kind in ("SYN-ACK", "RST")
    return is_reply and segment.source in local_addresses and segment.source_port == ELECTION_PORT
