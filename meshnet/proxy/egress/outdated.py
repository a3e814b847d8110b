"""Find the relayed TCP connections that the present rules would refuse, or send another way."""

from __future__ import annotations

from meshnet.core.model.decision import Verdict
from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.server import Proxy


def reset_outdated(proxy: Proxy, router: Router) -> int:
    """Reset those connections, and return their number."""
    outdated = [connection for connection in proxy.connections() if _is_outdated(connection, router)]
    for connection in outdated:
        proxy.reset(connection, "the rules have changed")
    return len(outdated)


def _is_outdated(connection: Connection, router: Router) -> bool:
    group = router.plan.group_of(connection.client_socket.getsockname()[1], connection.client.host)
    if group is None or router.lookups.takes(group, connection.destination):
        return group is None
    try:
        route = router.route(group, connection.client, connection.destination, "tcp")
        if connection.host and connection.host != route.name:  # the client has asked its proxy for that name
            route = router.reroute(route, connection.host, connection.destination.port)
        if route.name and connection.address and not route.refusal:
            route = route._replace(decision=router.decide_address(route, connection.address))
        if connection.server_name and not route.refusal:
            router.check_server_name(route, connection.server_name)
    except (NotAllowed, OSError):
        return True
    # Without the address that an upstream has used, the way can't be compared.
    has_other_way = route.decision.verdict is Verdict.RELAY and connection.via not in route.upstreams
    return bool(route.refusal) or has_other_way
