"""What an Envoy listener expects from the clients of each port: mutual TLS, plain text, or either.

Envoy's configuration is the result of all PeerAuthentications and DestinationRules, so doctor needn't combine those.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.text import printable

MAX_PORTS = 1000
OTHER_PORTS = 0
DISABLE_FOR_PORT = "set portLevelMtls: {{{port}: {{mode: DISABLE}}}} in a PeerAuthentication for the pod"


@dataclass(frozen=True, slots=True)
class PortTls:
    """The clients that a listener accepts for one original port, or for ``OTHER_PORTS``.

    If it ``waits_for_client``, it reads a plain client's first bytes before it connects to the application.
    """

    port: int = OTHER_PORTS
    accepts_mutual_tls: bool = False
    accepts_plain: bool = True
    waits_for_client: bool = False

    @property
    def is_strict(self) -> bool:
        return self.accepts_mutual_tls and not self.accepts_plain

    @property
    def condition(self) -> str:
        """What a client must do to get through, or "" if every client does."""
        if self.is_strict:
            return "only with mutual TLS: the proxy closes plain connections"
        if self.waits_for_client:
            return "a client without mutual TLS must send first, so it hangs if it waits for the server's greeting"
        return ""


@dataclass(frozen=True, slots=True)
class MutualTls:
    """A sidecar's use of mutual TLS.

    ``plain_services`` has the (name, port) of each Service in the pod's namespace that it calls without mutual TLS.
    """

    ports: tuple[PortTls, ...] = ()
    plain_services: tuple[tuple[str, int], ...] = ()

    def for_port(self, port: int) -> PortTls:
        by_port = {entry.port: entry for entry in self.ports}
        return by_port.get(port) or by_port.get(OTHER_PORTS) or PortTls()


def parse_ports(listener: dict[str, Any]) -> tuple[PortTls, ...]:
    """Return what a listener's filter chains accept, or () if none of them asks for a client certificate."""
    chains = listener.get("filter_chains", ())
    if not any(map(_requires_certificate, chains)):
        return ()
    by_port: dict[int, list[dict[str, Any]]] = {}
    for chain in chains:
        port = int(_match(chain).get("destination_port", OTHER_PORTS)) & 0xFFFF
        by_port.setdefault(port, []).append(chain)
    if len(by_port) > MAX_PORTS:
        by_port.pop(OTHER_PORTS, None)  # it would stand in for the ports that are cut off
    return tuple(_parse_port(listener, port, by_port[port]) for port in list(by_port)[:MAX_PORTS])


def _parse_port(listener: dict[str, Any], port: int, chains: list[dict[str, Any]]) -> PortTls:
    if fallback := listener.get("default_filter_chain"):
        chains = [*chains, fallback]
    plain_chains = [chain for chain in chains if not (_matches_tls(chain) or _requires_certificate(chain))]
    is_inspected = any(_matches_tls(chain) or "application_protocols" in _match(chain) for chain in chains)
    has_timeout = listener.get("listener_filters_timeout") != "0s"
    stops_waiting = has_timeout and listener.get("continue_on_listener_filters_timeout")
    return PortTls(
        port,
        accepts_mutual_tls=any(map(_requires_certificate, chains)),
        accepts_plain=bool(plain_chains),
        waits_for_client=is_inspected and not stops_waiting and any(map(_relays_tcp, plain_chains)),
    )


def parse_plain_services(clusters: Iterable[dict[str, Any]], namespace: str) -> tuple[tuple[str, int], ...]:
    """Return the (name, port) of a namespace's Services whose outbound cluster lacks Istio's mutual TLS."""
    services = []
    for cluster in clusters:
        match cluster.get("name", "").split("|"):
            case ["outbound", port, "", host] if port.isdecimal() and not _offers_istio_tls(cluster):
                name, _, domain = host.partition(".")
                if domain.startswith(f"{namespace}.svc."):
                    services.append((printable(name, 100), int(port) & 0xFFFF))
    return tuple(services[:MAX_PORTS])


def _offers_istio_tls(cluster: dict[str, Any]) -> bool:
    contexts = map(_tls_context, (cluster, *cluster.get("transport_socket_matches", ())))
    return any("istio" in context.get("common_tls_context", {}).get("alpn_protocols", ()) for context in contexts)


def _tls_context(config: dict[str, Any]) -> Any:
    return config.get("transport_socket", {}).get("typed_config", {})


def _match(chain: dict[str, Any]) -> Any:
    return chain.get("filter_chain_match", {})


def _matches_tls(chain: dict[str, Any]) -> bool:
    return bool(_match(chain).get("transport_protocol") == "tls")


def _requires_certificate(chain: dict[str, Any]) -> bool:
    return bool(_tls_context(chain).get("require_client_certificate"))


def _relays_tcp(chain: dict[str, Any]) -> bool:
    """Return whether a chain is for any protocol. In HTTP, the client always sends first."""
    types = (entry.get("typed_config", {}).get("@type", "") for entry in chain.get("filters", ()))
    return any(name.endswith(".TcpProxy") for name in types)
