"""Rules for the passthrough address, the source of the sidecar's connections to the application.

For an address other than ``::6`` and those in 127.0.0.0/8:

- meshnet adds it to ``lo``, so the proxy can bind it without capabilities, and deletes it with the rules. That ends the
  connections that use it. An address that was on ``lo`` before stays.
- It has host scope (IPv4) or is deprecated (IPv6), so the kernel doesn't prefer it as the source of other connections.
- Packets from or to it are dropped when they arrive on another interface, so a neighbour can't pose as the proxy.
- Packets from it are dropped when they leave by another interface, so a process in the pod can't pose as its owner.
"""

from __future__ import annotations

from meshnet.core.compiler.common import sidecar_identities
from meshnet.core.compiler.draft import OUTPUT_CHAIN, Draft
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.hooks import TableName
from meshnet.core.model.spec import Passthrough, port
from meshnet.core.rules.extensions.addresses import destination, source
from meshnet.core.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.match import Match
from meshnet.core.rules.program import LoopbackAddress


def bypass(draft: Draft) -> None:
    """Let traffic from the passthrough address bypass interception. Add it to ``lo``, unless it is in 127.0.0.0/8."""
    spec = draft.spec
    if not spec.inbound.uses_passthrough:
        return
    tables: tuple[TableName, ...] = ("mangle", "nat") if spec.inbound.mode == "tproxy" else ("nat",)
    for family in draft.families:
        address = spec.passthrough.for_family(family)
        spec_field = f"passthrough.ipv{family}"
        for table in tables:
            matches: list[Match] = [source((address,)), TO_LOOPBACK_INTERFACE]
            draft.add((table, OUTPUT_CHAIN), "out.passthrough.bypass", matches, Return(), spec_field, family)
        if not LOOPBACK[family].covers(address):
            draft.loopback_addresses.append(LoopbackAddress(address, spec.routing.table))


def redirect_validation(draft: Draft) -> None:
    """Redirect the test connection of Istio's istio-validation container, without which the pod never starts.

    It goes to 127.0.0.6 or ::6, whatever ``passthrough`` says. TPROXY would miss its ordinary listener.
    """
    spec = draft.spec
    if spec.inbound.validation_port is None:
        return
    ports = destination_ports((port(spec.inbound.validation_port),))
    target = redirect_to(port(spec.inbound.port.first))
    for suffix, spec_field, from_sidecar in sidecar_identities(spec):
        if spec_field == "sidecar.mark":
            continue  # that container can't set a mark
        for family in draft.families:
            address = destination((Passthrough().for_family(family),))
            matches: list[Match] = [address, TCP, ports, from_sidecar]
            rule_id = f"out.validation.{suffix}"
            draft.add(("nat", OUTPUT_CHAIN), rule_id, matches, target, "inbound.validationPort", family)
