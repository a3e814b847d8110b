"""Decide whom a firewall's exception should serve: the one client that was asked about, or its whole network.

A firewall exception serves the client's whole network if its clients are containers, or if their traffic is redirected,
bridged or for the internet. Otherwise, or if the firewall tells those clients apart, it serves only the client in
``--from``.
"""

from __future__ import annotations

import re

from meshnet.core.model.cidr import Cidr
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.match import Match
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.capture_rules import conditions, find_captures
from meshnet.diagnosis.conversations.system import System
from meshnet.simulate.classes import divide

CONTAINER_BRIDGE = re.compile(r"docker|podman|cni|cbr|kube-bridge|lx[cd]br|incusbr|virbr|br-[0-9a-f]{12}$")


def affected_network(system: System, failure: Answer) -> Cidr | None:
    """Return the client's network or the internet, if the firewall that stops it treats all clients there alike."""
    flow = failure.flow
    blocker = failure.blocker
    network = system.network_of(flow.source) or Cidr(system.family, 0, 0)
    if blocker is None or flow.direction != "in" or network.network == network.last:
        return None
    exceptions = (
        path for path in find_captures(system.rules, "accept", blocker.hook) if path.last.table == blocker.table
    )
    matches = (*conditions(blocker), *(match for path in exceptions for match in path.matches))
    return None if any(singles_out(match, network) for match in matches) else network


def singles_out(match: Match, network: Cidr) -> bool:
    """Return whether a condition may select some of a network's clients, but not all."""
    if isinstance(match, Address) and match.side == "source":
        return all(divide(((network.network, network.last),), match.ranges))
    return isinstance(match, InSet | FromMac)


def served_network(system: System, failure: Answer) -> Cidr | None:
    """Return the affected network, if something shows that the connection is meant for all of its clients.

    A rule that redirects them shows that, and so does a route to the internet. A container's address doesn't last.
    """
    link = failure.flow.interface
    containers = system.snapshot.container_host.containers
    has_containers = any(device.bridge == link for container in containers for device in container.devices)
    is_leaving = failure.question.direction == "forwarded" and system.egress(failure.flow.destination) == system.uplink
    is_meant = failure.first.redirected or is_leaving or has_containers or CONTAINER_BRIDGE.match(link)
    is_inside = link != system.uplink and system.network_of(failure.flow.source) is not None
    return affected_network(system, failure) if is_meant and is_inside else None
