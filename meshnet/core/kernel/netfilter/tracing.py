"""Trace selected packets through the kernel's nftables and iptables-legacy rules.

A temporary nftables table, the "trace table", turns on tracing for the selected packets. nftables then reports each
matching rule as a trace event. iptables-legacy writes to the netfilter log instead, which is read via nfnetlink_log.
"""

from __future__ import annotations

import errno
import struct
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from socket import AF_NETLINK, SOCK_CLOEXEC, SOCK_RAW, SOL_SOCKET, socket

from meshnet.core.kernel import debug
from meshnet.core.kernel.modules import feature_error
from meshnet.core.kernel.netfilter.packet_log import COMMAND_BIND as COMMAND_BIND
from meshnet.core.kernel.netfilter.packet_log import CONFIG_COMMAND as CONFIG_COMMAND
from meshnet.core.kernel.netfilter.packet_log import CONFIG_MODE as CONFIG_MODE
from meshnet.core.kernel.netfilter.packet_log import COPY_PACKET as COPY_PACKET
from meshnet.core.kernel.netfilter.packet_log import LOG_CONFIG as LOG_CONFIG
from meshnet.core.kernel.netfilter.packet_log import LOG_MARK, LOG_PACKET, LOG_PREFIX, bind_group
from meshnet.core.kernel.netfilter.packet_log import LOG_PAYLOAD as LOG_PAYLOAD
from meshnet.core.kernel.netfilter.packet_log import ULOG as ULOG
from meshnet.core.kernel.netfilter.xtables import Xtables
from meshnet.core.kernel.netlink.client import (
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    UNSUPPORTED_ERRNOS,
    Netlink,
    decode_string,
    nfgenmsg,
    parse_attributes,
    parse_messages,
)
from meshnet.core.kernel.process.run import find_program, run
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import ToolError
from meshnet.core.model.features import TRACING

RuleNumbers = dict[tuple[str, str, int], int]
"""Maps (table, chain, rule handle) to the rule's position in its chain. An inet table is written "inet NAME"."""

TABLE_NAME = "meshnet_trace"
NETLINK_LOGGER = "nfnetlink_log"
SAVED_LOGGER_PREFIX = "logger_was_"
"""The original logger is saved in the name of an empty chain, so that the next trace can restore it after a crash."""

NFT = 10
"""NFNL_SUBSYS_NFTABLES (linux/netfilter/nfnetlink.h)."""

GET_RULE = NFT << 8 | 7
TRACE = NFT << 8 | 17
SOL_NETLINK = 270
ADD_MEMBERSHIP = 1
SO_RCVBUFFORCE = 33
INET = 1  # NFPROTO_INET
TRACE_GROUP = 9
"""NFNLGRP_NFTRACE."""

TRACE_PRIORITY = -450
"""The priority of the trace table's chains, which run before raw (-300) and defragmentation (-400)."""

# Trace event types (enum nft_trace_types).
POLICY = 1
RETURN = 2
RULE = 3

# NFTA_* attribute types from linux/netfilter/nf_tables.h.
RULE_TABLE = 1
RULE_CHAIN = 2
RULE_HANDLE = 3
TRACE_TABLE = 1
TRACE_CHAIN = 2
TRACE_RULE_HANDLE = 3
TRACE_TYPE = 4
TRACE_VERDICT = 5
TRACE_ID = 6
TRACE_NETWORK_HEADER = 8
TRACE_TRANSPORT_HEADER = 9
TRACE_MARK = 14
TRACE_POLICY = 16
VERDICT_CODE = 1
VERDICT_CHAIN = 2

# Special values of Event.number.
POLICY_NUMBER = 0
UNKNOWN_NUMBER = -1

TCP = 6
UDP = 17

# The protocol, source address and destination address in an IP header.
IPV4_HEADER = struct.Struct("!9xB2x4s4s")
IPV6_HEADER = struct.Struct("!6xBx16s16s")

VERDICTS = {
    0: "DROP",
    1: "ACCEPT",
    2: "STOLEN",
    3: "QUEUE",
    0xFFFFFFFF: "",
    0xFFFFFFFD: "to",
    0xFFFFFFFC: "goto",
    0xFFFFFFFB: "RETURN",
}
MAX_DATAGRAM_BYTES = 1 << 16
MAX_PACKETS = 1000
MAX_READ_SECONDS = 5.0
RECEIVE_BUFFER_BYTES = 16 << 20
COPY_BYTES = 64
"""How much of each packet the log copies: enough for the addresses and ports."""


@dataclass(frozen=True, slots=True)
class Event:
    """A rule or chain policy that a traced packet matched.

    ``number`` is the rule's 1-based position in its chain, 0 for the policy, or -1 if unknown. nftables reports the
    packet's ``mark`` after the rule has run. The legacy log reports it before, and sets ``mark_is_before_rule``.
    """

    packet: int
    table: str
    chain: str
    number: int
    verdict: str
    mark: int
    mark_is_before_rule: bool


class Tracer:
    """A context manager that traces packets in the current namespace and undoes its changes on exit.

    ``incoming`` and ``outgoing`` are nft expressions that select packets: "" selects all, and None selects none.
    The kernel identifies rules by handle, and ``inet_rule_numbers`` translates the handles in inet tables to rule
    numbers. The ``packets`` attribute maps the id of each traced packet to its (source, destination).
    ``translated`` maps a source after NAT to the earlier one, because a packet gets a new id when it passes ``lo``.

    Entering raises MissingToolError if nft is not installed, and ToolError if tracing cannot be set up.
    """

    def __init__(
        self, family: Family, incoming: str | None, outgoing: str | None, inet_rule_numbers: RuleNumbers | None = None
    ) -> None:
        self._family = family
        self._inet_rule_numbers = inet_rule_numbers or {}
        self._selectors = {"prerouting": incoming, "output": outgoing}
        self._logger_path = f"/proc/sys/net/netfilter/nf_log/{PROTOCOL_FAMILY[family]}"
        self.packets: dict[int, tuple[str, str]] = {}
        self.translated: dict[str, str] = {}
        self._original_nf_logger = ""
        self._rule_numbers: RuleNumbers = {}  # covers all tables, not only inet; filled in by __enter__
        self._legacy_rule_counts: dict[tuple[str, str], int] = {}
        self._trace_socket: socket | None = None
        self._log_socket: socket | None = None

    def __enter__(self) -> Tracer:
        try:
            self._trace_socket = open_trace_socket()
            self._rule_numbers = {**read_rule_positions(self._family), **self._inet_rule_numbers}
            self._legacy_rule_counts = self._count_legacy_rules()
            self._original_nf_logger = self._read_original_nf_logger()
            self._install_table()
            self._log_socket = self._open_log_socket()
        except BaseException:
            self._clean_up()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._clean_up()

    def sources(self) -> list[tuple[socket, Callable[[int, bytes], Event | None]]]:
        """Return the nftables socket and the iptables-legacy socket, each with the parser for its messages."""
        assert self._trace_socket is not None and self._log_socket is not None
        return [(self._trace_socket, self._parse_trace_event), (self._log_socket, self._parse_log_event)]

    def events(self, idle_seconds: float) -> Iterator[Event]:
        """Yield nftables events, then iptables-legacy events. Each socket is read until idle for ``idle_seconds``."""
        for sock, parse in self.sources():
            sock.settimeout(idle_seconds)
            deadline = time.monotonic() + MAX_READ_SECONDS  # other traffic may match the filter and never pause
            while time.monotonic() < deadline:
                try:
                    data = sock.recv(MAX_DATAGRAM_BYTES)
                except TimeoutError:
                    break
                except OSError as error:
                    hint = (
                        "too many packets are traced; remove other TRACE and nftrace rules"
                        if error.errno == errno.ENOBUFS
                        else ""
                    )
                    raise ToolError(f"cannot read trace events: {error.strerror}", hint) from error
                for _, message_type, _, body in parse_messages(data, "trace events"):
                    event = parse(message_type, body)
                    if event is not None:
                        yield event

    def _count_legacy_rules(self) -> dict[tuple[str, str], int]:
        """Return the number of rules in each legacy chain, keyed by (table, chain).

        The counts are needed to recognise a chain's policy in the log: after N rules, it appears as rule N + 1.
        """
        counts: dict[tuple[str, str], int] = {}
        table = ""
        for line in Xtables("legacy").save(self._family).split("\n"):
            if line.startswith("*"):
                table = line[1:]
            elif line.startswith("-A "):
                _, chain, *_ = line.split(" ", 2)
                counts[table, chain] = counts.get((table, chain), 0) + 1
        return counts

    def _read_original_nf_logger(self) -> str:
        """Return the netfilter logger to restore after tracing, or "" if the nf_log sysctl is unavailable.

        Normally this is the current logger. If an earlier trace was killed, however, the sysctl still has the value set
        by that trace. The original value is then read from the leftover trace table, which stores it in a chain name.
        """
        try:
            with open(self._logger_path, encoding="ascii") as file:
                current = file.read().strip()
        except OSError:
            return ""
        if current == NETLINK_LOGGER:
            leftover = run(["nft", "list", "table", "ip6" if self._family == 6 else "ip", TABLE_NAME])
            _, _, after_prefix = leftover.out.partition(f"chain {SAVED_LOGGER_PREFIX}")
            saved, _, _ = after_prefix.partition(" ")
            # The name comes from the untrusted pod and ends up in an nft script, so validate it.
            if leftover.ok and saved.isascii() and saved.isidentifier():
                return saved
        return current

    def _open_log_socket(self) -> socket:
        """Bind a socket to nfnetlink_log group 0, and direct the legacy tables' trace output to it."""
        sock = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETFILTER)
        sock.setsockopt(SOL_SOCKET, SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
        try:
            bind_group(sock, 0, COPY_BYTES)
        except OSError as error:
            sock.close()
            problem = f"cannot read the kernel's packet log: {error.strerror}"
            if error.errno in UNSUPPORTED_ERRNOS:
                raise feature_error(TRACING, problem) from error
            hint = "only one process can read the log at a time, so stop any other trace in this namespace"
            raise ToolError(problem, hint) from error
        if self._original_nf_logger:  # empty if the nf_log sysctl, which selects the logger, is unavailable
            self._set_nf_logger(NETLINK_LOGGER)
        return sock

    def _set_nf_logger(self, logger: str) -> None:
        debug.log(f"set {self._logger_path} to {logger}")
        with debug.suppress(OSError), open(self._logger_path, "w", encoding="ascii") as file:
            file.write(logger)

    def _install_table(self) -> None:
        """Create the table that marks the selected packets for tracing, replacing any leftover one."""
        family = "ip6" if self._family == 6 else "ip"
        chains = "".join(
            f" chain {hook} {{ type filter hook {hook} priority {TRACE_PRIORITY}; {selector} meta nftrace set 1; }}\n"
            for hook, selector in self._selectors.items()
            if selector is not None
        )
        if self._original_nf_logger:
            # Store the original nf_log sysctl value in a chain name, so that it can be restored after a crash.
            chains += f" chain {SAVED_LOGGER_PREFIX}{self._original_nf_logger} {{ }}\n"
        name = f"{family} {TABLE_NAME}"
        result = run(["nft", "-f", "-"], text=f"add table {name}\ndelete table {name}\ntable {name} {{\n{chains}}}\n")
        if not result.ok:
            raise ToolError("cannot start tracing: nft rejected the trace rules", detail=result.err)

    def _clean_up(self) -> None:
        """Close the sockets, delete the trace table and restore the nf_log sysctl. Safe after a partial set-up."""
        for sock in (self._trace_socket, self._log_socket):
            if sock is not None:
                sock.close()
        self._trace_socket = self._log_socket = None
        family = "ip6" if self._family == 6 else "ip"
        if find_program("nft") is not None:
            # Adding the table first makes the deletion succeed even if it does not exist.
            run(["nft", "-f", "-"], text=f"add table {family} {TABLE_NAME}\ndelete table {family} {TABLE_NAME}\n")
        if self._original_nf_logger:
            self._set_nf_logger(self._original_nf_logger)
            self._original_nf_logger = ""

    def _parse_trace_event(self, message_type: int, body: bytes) -> Event | None:
        """Parse an nftables trace event that reports a matching rule or a chain policy.

        Return None for any other event, and for events that come from meshnet's temporary trace table.
        """
        if message_type != TRACE:
            return None
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        packet_id = _int_attribute(attrs, TRACE_ID)
        if TRACE_NETWORK_HEADER in attrs:  # only the first event of each hook includes the headers
            self._record_endpoints(packet_id, attrs[TRACE_NETWORK_HEADER], attrs.get(TRACE_TRANSPORT_HEADER, b""))
        return parse_trace_event(self._family, self._rule_numbers, body)

    def _parse_log_event(self, message_type: int, body: bytes) -> Event | None:
        """Parse a legacy log message such as ``TRACE: mangle:PREROUTING:rule:3``. Return None for anything else."""
        if message_type != LOG_PACKET:
            return None
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        packet_id = 0
        if data := attrs.get(LOG_PAYLOAD, b""):
            packet_id = self._assign_packet_id(*split_headers(data))
        prefix = decode_string(attrs.get(LOG_PREFIX, b""))
        parts = prefix.removeprefix("TRACE: ").strip().split(":")
        if not prefix.startswith("TRACE: ") or len(parts) != 4:
            return None
        table, chain, _, number_text = parts
        rule_number = int(number_text)
        if rule_number > self._legacy_rule_counts.get((table, chain), 0):
            rule_number = POLICY_NUMBER  # in a chain of N rules, the policy is logged as rule N + 1
        mark = _int_attribute(attrs, LOG_MARK)
        return Event(packet_id, table, chain, rule_number, verdict="", mark=mark, mark_is_before_rule=True)

    def _assign_packet_id(self, ip_header: bytes, transport_header: bytes) -> int:
        """Return an id for a logged packet. Packets with the same source address and port get the same id.

        Unlike nftables, iptables-legacy does not report packet ids.
        """
        source, _ = parse_endpoints(ip_header, transport_header)
        packet_id = int.from_bytes(source.encode())
        self._record_endpoints(packet_id, ip_header, transport_header)
        return packet_id

    def _record_endpoints(self, packet_id: int, ip_header: bytes, transport_header: bytes) -> None:
        """Record a packet's endpoints when it is first seen, before any NAT. Only the newest MAX_PACKETS are kept."""
        source, destination = parse_endpoints(ip_header, transport_header)
        first_source, _ = self.packets.setdefault(packet_id, (source, destination))
        if source != first_source:
            self.translated[source] = first_source
        for records in (self.packets, self.translated):
            if len(records) > MAX_PACKETS:
                del records[next(iter(records))]  # type: ignore[arg-type]


def open_trace_socket() -> socket:
    """Open a socket that is subscribed to nftables trace events."""
    sock = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETFILTER)
    sock.bind((0, 0))
    sock.setsockopt(SOL_NETLINK, ADD_MEMBERSHIP, TRACE_GROUP)
    sock.setsockopt(SOL_SOCKET, SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)  # a full buffer would drop events
    return sock


def read_rule_positions(family: Family) -> RuleNumbers:
    """Map (table, chain, handle) to the 1-based position of each nftables rule in its chain."""
    positions: RuleNumbers = {}
    counts: dict[tuple[str, str], int] = {}
    header = nfgenmsg(PROTOCOL_FAMILY[family])
    with Netlink(NETFILTER, "nft rules") as netlink:
        try:
            # Under traffic, no two dumps have the same counters. nf_tables itself reports a change of the rules.
            replies = netlink.dump(GET_RULE, header, repeat_until_stable=False)
        except OSError:
            return {}  # a kernel without nf_tables, or a namespace without any table
    for body in replies:
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        table = decode_string(attrs[RULE_TABLE])
        chain = decode_string(attrs[RULE_CHAIN])
        counts[table, chain] = counts.get((table, chain), 0) + 1
        positions[table, chain, _int_attribute(attrs, RULE_HANDLE)] = counts[table, chain]
    return positions


def parse_trace_event(family: Family, numbers: RuleNumbers, body: bytes) -> Event | None:
    """Parse the event of a matching rule or a chain policy. Return None for others, and for those of a trace table."""
    attrs = parse_attributes(body, NFGENMSG_SIZE)
    packet_id = _int_attribute(attrs, TRACE_ID)
    table = decode_string(attrs.get(TRACE_TABLE, b""))
    if body[0] == INET:  # the first byte is the table's family
        table = f"inet {table}"
    chain = decode_string(attrs.get(TRACE_CHAIN, b""))
    event_type = _int_attribute(attrs, TRACE_TYPE)
    # Linux 5.10 and 6.1 give a RETURN rule the type that marks the end of a chain, but with the rule's handle.
    is_return_rule = event_type == RETURN and TRACE_RULE_HANDLE in attrs
    if table.startswith(TABLE_NAME) or not (event_type in (RULE, POLICY) or is_return_rule):
        return None
    if event_type == POLICY:
        rule_number = POLICY_NUMBER
        verdict = VERDICTS.get(_int_attribute(attrs, TRACE_POLICY), "")
    else:
        handle = _int_attribute(attrs, TRACE_RULE_HANDLE)
        native_name = f"{'ip6' if family == 6 else 'ip'} {table}"
        if (native_name, chain, handle) in numbers:  # not a table of iptables-nft
            table = native_name
        rule_number = numbers.get((table, chain, handle), UNKNOWN_NUMBER)
        verdict_attrs = parse_attributes(attrs.get(TRACE_VERDICT, b""))
        code = _int_attribute(verdict_attrs, VERDICT_CODE)
        target_chain = decode_string(verdict_attrs.get(VERDICT_CHAIN, b""))
        verdict = f"{VERDICTS.get(code, str(code))} {target_chain}".strip()
    mark = _int_attribute(attrs, TRACE_MARK)
    return Event(packet_id, table, chain, rule_number, verdict, mark, mark_is_before_rule=False)


def _int_attribute(attrs: dict[int, bytes], attribute_type: int) -> int:
    """Return a big-endian integer attribute, or 0 if it is absent."""
    return int.from_bytes(attrs.get(attribute_type, b""), "big")


def split_headers(packet: bytes) -> tuple[bytes, bytes]:
    """Return a packet's IP header and the bytes after it."""
    version, ipv4_words = divmod(int.from_bytes(packet[:1]), 16)
    size = IPV6_HEADER.size if version == 6 else 4 * ipv4_words
    return packet[:size], packet[size:]


def parse_endpoints(ip_header: bytes, transport_header: bytes) -> tuple[str, str]:
    """Return a packet's (source, destination), with ports for TCP and UDP, or ("", "") if it is truncated."""
    is_ipv6 = bool(ip_header) and ip_header[0] >> 4 == 6
    family: Family = 6 if is_ipv6 else 4
    header_format = IPV6_HEADER if is_ipv6 else IPV4_HEADER
    if len(ip_header) < header_format.size:
        return "", ""
    protocol, *packed_addresses = header_format.unpack_from(ip_header)
    source, destination = (format_address(family, int.from_bytes(packed, "big")) for packed in packed_addresses)
    if protocol not in (TCP, UDP) or len(transport_header) < 4:
        return source, destination
    source_port, destination_port = struct.unpack_from("!HH", transport_header)
    if is_ipv6:
        source = f"[{source}]"
        destination = f"[{destination}]"
    return f"{source}:{source_port}", f"{destination}:{destination_port}"
