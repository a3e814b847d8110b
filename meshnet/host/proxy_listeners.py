"""Check whether a proxy listens where a capture sends its traffic."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import product

from meshnet.core.model.captures import Capture, CaptureList
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport
from meshnet.host.combined_specs import CombinedSpecs

NO_PROXY = "no proxy listens there"


def proxy_problems(combined: CombinedSpecs, captures: CaptureList) -> dict[tuple[int, Transport], str]:
    """Return the first ``proxy_problem``, or "", for each port and transport that a spec sends traffic to."""
    listeners = defaultdict(list)
    for listener in combined.listeners:
        listeners[listener.port, listener.transport].append(listener)
    problems: dict[tuple[int, Transport], str] = {}
    checked = set()
    for capture in captures.captures:
        if not capture.is_proxied:
            continue
        selector = capture.selector
        families = _families_in_use(combined, captures, capture)
        kind = capture.listeners or capture.port, capture.action, selector.direction, selector.transports, *families
        if kind not in checked:
            checked.add(kind)
            for key in product(capture.ports, selector.transports or ()):
                problems[key] = problems.get(key) or _problem(listeners[key], capture, families)
    return problems


def proxy_problem(combined: CombinedSpecs, captures: CaptureList, capture: Capture, transport: Transport) -> str:
    """Say why no proxy would get a capture's traffic in a family that is in use, or return ""."""
    listeners = [
        listener for listener in combined.listeners if (listener.transport, listener.port) == (transport, capture.port)
    ]
    return _problem(listeners, capture, _families_in_use(combined, captures, capture))


def _families_in_use(combined: CombinedSpecs, captures: CaptureList, capture: Capture) -> set[Family]:
    in_use = {address.family for address in combined.addresses} or {4}
    return {family for family in in_use if family in captures.families and may_match(capture, family)}


def _problem(listeners: list[ListeningSocket], capture: Capture, families: set[Family]) -> str:
    missing = {family for family in families if not any(serves(listener, capture, family) for listener in listeners)}
    if not missing:
        return ""
    problem = listener_problem(listeners, missing, transparent=capture.action == "tproxy")
    return problem if missing == families else f"in IPv{min(missing)}, {problem}"


def may_match(capture: Capture, family: Family) -> bool:
    sources, targets = capture.selector.sources, capture.selector.destinations
    has_target = targets is None or targets.own or family in targets.remote or bool(targets.listed.ranges(family))
    return has_target and (sources is None or bool(sources.ranges(family)))


def serves(listener: ListeningSocket, capture: Capture, family: Family) -> bool:
    """TPROXY and a local redirect deliver to localhost, and other redirects to the address of the interface."""
    if family not in listener.families or (capture.action == "tproxy" and not listener.may_be_transparent):
        return False
    if listener.address is None:
        return True
    if capture.action == "tproxy" or capture.selector.direction == "out":
        return listener.address == LOCALHOST[family].network
    return not LOOPBACK[family].contains(family, listener.address)


def listener_problem(listeners: Iterable[ListeningSocket], families: set[Family], *, transparent: bool) -> str:
    """Say what is wrong with the listeners on the proxy's port."""
    other = next((listener for listener in listeners if families & set(listener.families)), None)
    if other is None:
        return NO_PROXY
    lacks_option = transparent and not other.may_be_transparent
    return f"the proxy on {other} " + ("lacks IP_TRANSPARENT" if lacks_option else "has the wrong address")
