"""What is captured on its way out, after everything that isn't: loopback, then ports, then CIDRs."""

from __future__ import annotations

from meshnet.compiler.common import captures_nobody, identities, loopback_inclusions
from meshnet.compiler.draft import GUEST, OUT
from meshnet.model.cidr import LOCALHOST
from meshnet.model.names import ZONE_SIDECAR
from meshnet.model.ports import PortRange
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE
from meshnet.rules.extensions.nat import redirect_to
from meshnet.rules.extensions.ports import destination_ports, source_ports
from meshnet.rules.extensions.protocol import TRANSPORTS, UDP
from meshnet.rules.extensions.track import Track
from meshnet.rules.extensions.verdicts import Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.compiler.draft import Draft
    from meshnet.model.hooks import TableName
    from meshnet.rules.extensions.nat import Translate
    from meshnet.rules.extensions.protocol import Protocol
    from meshnet.rules.match import Match


def sidecar_zone(draft: Draft) -> None:
    """raw OUTPUT: the UDP that the sidecar passes on isn't taken for the application's.

    Conntrack remembers the application's exchange after its end. If the sidecar then sends to the same server from the
    same port, that would be one more packet of it, and translated to the sidecar itself.
    """
    listeners = dict(draft.spec.outbound.listeners)
    if "udp" not in listeners:
        return
    answers = source_ports((PortRange(listeners["udp"], listeners["udp"]),))
    draft.add(("raw", OUT), "out.udp.answer", [UDP, answers], Return(), "outbound.udpPort")
    for step, origin, who in identities(draft.spec):
        draft.add(("raw", OUT), f"out.udp.{step}", [UDP, who], Track(original_zone=ZONE_SIDECAR), origin)


def loopback(draft: Draft) -> None:
    """Calls to loopback and to the own pod stay direct, but for the ports and loopback blocks that a user lists."""
    outbound = draft.spec.outbound
    if not outbound.active or captures_nobody(draft.spec):
        return
    chain: tuple[TableName, str] = ("nat", OUT)
    if outbound.loopback_ports:
        for family, hosts in draft.blocks(LOCALHOST.values()):
            for step, transport, listener in _listeners(draft):
                ports = destination_ports(outbound.loopback_ports)
                call: list[Match] = [destination(hosts), TO_LOOPBACK_INTERFACE, transport, ports]
                draft.add(chain, f"out.loopback.ports{step}", call, listener, "outbound.loopbackPorts", family)
    inclusions = draft.blocks(loopback_inclusions(draft.spec))
    if any(family == 4 for family, _ in inclusions):
        application: list[Match] = [destination((outbound.loopback_cidr,))]
        draft.add(chain, "out.loopback.application", application, Return(), "outbound.loopbackCidr", 4)
    for family, blocks in inclusions:
        for step, transport, listener in _listeners(draft):
            matches: list[Match] = [destination(blocks), TO_LOOPBACK_INTERFACE, transport]
            draft.add(chain, f"out.loopback.capture{step}", matches, listener, "outbound.cidrs", family)
    draft.add(chain, "out.loopback.direct", [TO_LOOPBACK_INTERFACE], Return(), "outbound.loopbackCidr")


def capture(draft: Draft) -> None:
    if not captures_nobody(draft.spec):
        _capture(draft, ("nat", OUT), "out")


def capture_guests(draft: Draft) -> None:
    _capture(draft, ("nat", GUEST), "guest")


def otherwise(draft: Draft) -> None:
    """Last: what nobody has captured or excluded."""
    if draft.spec.outbound.otherwise == "reject":
        from meshnet.compiler.passes import reject  # few pods need it

        reject.rest(draft)


def _capture(draft: Draft, chain: tuple[TableName, str], where: str) -> None:
    outbound = draft.spec.outbound
    loopbacks = set(loopback_inclusions(draft.spec))
    for step, transport, listener in _listeners(draft):
        if outbound.ports:
            matches: list[Match] = [transport, destination_ports(outbound.ports)]
            draft.add(chain, f"{where}.capture.ports{step}", matches, listener, "outbound.ports")
        if outbound.cidrs == "*":
            draft.add(chain, f"{where}.capture.all{step}", [transport], listener, "outbound.cidrs")
            continue
        for family, blocks in draft.blocks(cidr for cidr in outbound.cidrs if cidr not in loopbacks):
            matches = [destination(blocks), transport]
            draft.add(chain, f"{where}.capture.cidrs{step}", matches, listener, "outbound.cidrs", family)


def _listeners(draft: Draft) -> Iterator[tuple[str, Protocol, Translate]]:
    """The captured transports, each with the step of its rules and the way to the proxy's port."""
    for transport, port in draft.spec.outbound.listeners:
        step = "" if transport == "tcp" else f"-{transport}"
        yield step, TRANSPORTS[transport], redirect_to(PortRange(port, port))
