"""Fit the lab to the rules of a ``Host`` spec: a device for each client that they name, and a step for each rule."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from dataclasses import replace as with_fields
from itertools import islice

from meshnet.core.compiler.intent.roles import acting_captures
from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.model.captures import Addresses, Selector
from meshnet.core.model.cidr import LINK_LOCAL, LOOPBACK, MULTICAST, Family, format_address, parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.containers import ABSENT
from meshnet.core.model.value import replace
from meshnet.lab.scenario import Step, Transport
from meshnet.lab.testbed.topology import ADDRESSES, APPLICATION_UID, DEVICES, Device, Layout, is_free_interface_name

MAX_PORTS = 4
MAX_STEPS = 12


def with_lab_interfaces(spec: HostSpec) -> HostSpec:
    """Rename the interfaces whose names the lab uses itself, such as eth0, to lan-eth0."""

    def rename(pattern: str) -> str:
        matches_uplink = pattern.endswith("+") and matches_interface([pattern], "eth0")
        if is_free_interface_name(_example(pattern)) and not matches_uplink:
            return pattern
        return "lan-" + re.sub(r"[^\w+]", "-", pattern, flags=re.ASCII)[-11:]

    senders = (replace(rule.senders, interfaces=tuple(map(rename, rule.senders.interfaces))) for rule in spec.rules)
    rules = tuple(replace(rule, senders=renamed) for rule, renamed in zip(spec.rules, senders, strict=True))
    return replace(spec, rules=rules)


def fit_layout(intent: Intent) -> Layout:
    """The guest is an ordinary client on the first interface. The devices are the first that rules single out."""
    selectors = [capture.selector for spec in intent.captures for capture in spec.captures]
    arriving = [selector for selector in selectors if selector.direction == "in"]
    acting = [capture.selector for capture in acting_captures(intent) if capture.selector.direction == "in"]
    if not acting:
        return Layout()
    interface = next((_example(pattern) for selector in acting for pattern in selector.interfaces or ()), "lan0")
    devices = dict.fromkeys(device for selector in arriving for device in _devices(selector, interface))
    devices.pop(Device(), None)
    return Layout(guest=True, guest_interface=interface, devices=tuple(islice(devices, len(DEVICES))))


def _example(pattern: str) -> str:
    return pattern.replace("+", "0")


def _devices(selector: Selector, main_interface: str) -> Iterator[Device]:
    sources = selector.sources or Addresses()
    for pattern in selector.interfaces or (main_interface,):
        interface = "" if _example(pattern) == main_interface else _example(pattern)
        mac = next(iter(selector.macs or ()), "")
        container = ""
        if mac.startswith(ABSENT):
            container = mac.removeprefix(ABSENT)
            mac = "02:42:" + zlib.crc32(mac.encode()).to_bytes(4).hex(":")
        yield Device(mac, interface, _client(sources, 4), _client(sources, 6), container)


def _client(sources: Addresses, family: Family) -> str:
    """Return an address from a rule for a device, or "" if its usual one will do."""
    ranges = sources.ranges(family)
    if any(first <= _number("guest", family) <= last for first, last in ranges):
        return ""
    reserved = (LOOPBACK[family], LINK_LOCAL[family], MULTICAST[family])
    taken = {_number(name, family) for name in ADDRESSES}
    for first, last in ranges:
        address = min(first + 7, last)
        if address not in taken and address >> 24 and not any(cidr.contains(family, address) for cidr in reserved):
            return format_address(family, address)
    return ""


def _number(name: str, family: Family) -> int:
    return parse_address(ADDRESSES[name][family])[1]


def fit_steps(intent: Intent, layout: Layout) -> tuple[Step, ...]:
    """Return a request to the remote server for each sender, and one more for each other rule that decides it."""
    selectors = [capture.selector for spec in intent.captures for capture in spec.captures]
    named_ports = (selector.ports[0][0] for selector in selectors if selector.ports)
    ports = list(dict.fromkeys((80, *named_ports)))[:MAX_PORTS]
    transports: tuple[Transport, ...] = ("tcp", "udp")
    steps: dict[tuple[Step, str], Step] = {}
    for sender, flow in (*_clients(layout), *_processes(intent)):
        for port in ports:
            for transport in transports:
                rule = predict_intent(intent, replace(flow, port=port, transport=transport)).reason
                name = f"{sender.name} to {transport.upper()} port {port}"
                steps.setdefault((sender, rule), with_fields(sender, name=name, port=port, transport=transport))
    return tuple(steps.values())[:MAX_STEPS]


def _clients(layout: Layout) -> Iterator[tuple[Step, Flow]]:
    devices = {"guest": Device(), **layout.named_devices} if layout.guest else {}
    for name, device in devices.items():
        _, source = parse_address(layout.addresses(name)[4])
        flow = Flow(
            "in", 4, "tcp", source, _number("remote", 4), port=80, interface=device.interface or layout.guest_interface
        )
        mac = ABSENT + device.container if device.container else device.mac
        yield Step(name, origin=name, target="remote"), replace(flow, forwarded=True, mac=mac)


def _processes(intent: Intent) -> Iterator[tuple[Step, Flow]]:
    """In the lab, a process's group has the id of its user."""
    local = (capture.selector for capture in acting_captures(intent) if capture.selector.direction == "out")
    for selector in local:
        first, last = next(iter(selector.users or selector.groups or ()), (APPLICATION_UID, APPLICATION_UID))
        uid = min(max(first, APPLICATION_UID), last)
        cgroup = next(iter(selector.cgroups or ()), "")
        flow = Flow(
            "out",
            4,
            "tcp",
            _number("pod", 4),
            _number("remote", 4),
            port=80,
            interface="eth0",
            uid=uid,
            gid=uid,
            cgroup=cgroup,
        )
        yield Step(f"uid {uid} {cgroup}".strip(), origin="pod", target="remote", uid=uid, cgroup=cgroup), flow
