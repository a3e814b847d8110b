"""Who a spec is written for: its proxy and its clients. Simulations and the lab play these roles."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.core.model.captures import Capture
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import SIDECAR_ID
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import value

ANY_INTERFACE = "+"


@value
class StatedProxy:
    """A proxy that does what its spec expects. It may run as any of ``uids`` and ``gids``.

    ``is_front``: it has listeners of its own, and connects to backends from its clients' addresses.
    """

    uids: tuple[int, ...]
    gids: tuple[int, ...]
    mark: int = 0
    cgroup: str = ""
    original_source: bool = False
    original_port: bool = False
    is_front: bool = False


def stated_proxy(spec: AnySpec, intent: Intent) -> StatedProxy:
    if isinstance(spec, Spec):
        return StatedProxy(
            uids=spec.sidecar.uids or (0,),
            gids=spec.sidecar.gids or (0,),
            mark=spec.sidecar.mark or 0,
            original_source=spec.outbound.original_source,
            original_port=spec.outbound.original_port,
            is_front=spec.routing.return_path,
        )
    own = [capture.selector for captures in intent.captures if captures.name == spec.name for capture in captures.proxy]
    clients = [capture.selector for capture in acting_captures(intent)]
    return StatedProxy(
        uids=_ids((selector.users for selector in own), (selector.users for selector in clients)),
        gids=_ids((selector.groups for selector in own), (selector.groups for selector in clients)),
        mark=next(iter(spec.proxy.marks), 0),
        cgroup=next(iter(spec.proxy.cgroups), ""),
        original_source=spec.proxy.original_source,
        original_port=spec.proxy.original_port,
        is_front=spec.routing.return_path,
    )


def _ids(of_proxy: Iterable[Ranges | None], of_clients: Iterable[Ranges | None]) -> tuple[int, ...]:
    """Return the ids that a spec gives its proxy, or else one that no rule singles out."""
    if stated := tuple(first for ranges in of_proxy for first, _ in ranges or ()):
        return stated
    spans = [span for ranges in of_clients for span in ranges or ()]
    just_above = [last + 1 for _, last in spans if last < 0xFFFF]
    just_below = [first - 1 for first, _ in spans if first > 0]
    for candidate in (SIDECAR_ID, *just_above, *just_below):
        if not any(first <= candidate <= last for first, last in spans):
            return (candidate,)
    return (SIDECAR_ID,)


def acting_captures(intent: Intent) -> Iterator[Capture]:
    """Yield the captures that send traffic to a proxy or reject it."""
    return (capture for spec in intent.captures for capture in spec.captures if capture.action != "direct")


def client_interfaces(intent: Intent) -> tuple[str, ...]:
    """Return the patterns of the interfaces on which captures act on arriving traffic."""
    selectors = (capture.selector for capture in acting_captures(intent) if capture.selector.direction == "in")
    return tuple(dict.fromkeys(name for selector in selectors for name in selector.interfaces or (ANY_INTERFACE,)))
