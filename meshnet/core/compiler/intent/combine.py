"""Combine the ``Host`` specs of a namespace with its ``Interception``, whose host features become captures too."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.compiler.intent.host import host_return_path
from meshnet.core.compiler.intent.interception import outbound_captures
from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.model import labels
from meshnet.core.model.captures import Backend, CaptureList, ReturnPath
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.intent import Intent
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import BACKEND_MARK, LINK_TABLES, MARK_MASK, ROUTE_TABLE
from meshnet.core.model.spec import ALL, Dns, Inbound, Marks, Outbound, Routing, Sidecar, Spec
from meshnet.core.model.value import replace

NO_SIDECAR = Spec(sidecar=Sidecar(uids=(), gids=()), inbound=Inbound(mode="none"), outbound=Outbound(mode="none"))


def combine(spec: Spec | None, families: tuple[Family, ...], hosts: Sequence[HostSpec], facts: Facts) -> Intent:
    """Return the intent of a resolved ``Interception`` for ``families``, if there is one, and of the hosts."""
    hosts = sorted(hosts, key=lambda host: host.name)
    if problems := list(_conflicts(spec, hosts)):
        raise SpecError(problems)
    lists = policy_of(spec, families, hosts, facts).capture_lists()
    _require_separate_ports(lists[: len(hosts)])
    paths = list(map(host_return_path, hosts, lists))
    mark = Mark(BACKEND_MARK, MARK_MASK)
    has_tproxy = _has_tproxy_for_other_hosts(lists)
    backends = [
        Backend(host.routing, mark, facts.families, uses_label=True, is_beside_tproxy=has_tproxy)
        for host in hosts
        if host.routing.reply_via
    ]
    names = [host.name for host in hosts]
    sidecar = NO_SIDECAR
    if spec is not None:
        names.append(spec.name)
        paths.append(_return_path(spec, families))
        if spec.routing.reply_via:
            backends.append(Backend(spec.routing, spec.marks.connection_mark, families, is_beside_tproxy=has_tproxy))
        sidecar = replace(spec, routing=Routing(table=spec.routing.table))
        if hosts or spec.selects_like_a_host:
            sidecar = _without_outbound(sidecar)
    # A Host also covers a family that is disabled now, so that nothing leaks once it is enabled.
    all_families = tuple(sorted({*families, *facts.rule_families})) if hosts else families
    return Intent(
        name=", ".join(names),
        families=all_families,
        sidecar=sidecar,
        sidecar_families=families,
        captures=tuple(lists),
        return_path=_merge([path for path in paths if path is not None]),
        backend=backends[0] if backends else None,
        reply_interfaces=_reply_interfaces(hosts),
    )


def policy_of(spec: Spec | None, families: tuple[Family, ...], hosts: Sequence[HostSpec], facts: Facts) -> Policy:
    """Return the policy of the same specs as for ``combine``."""
    interception = None
    if spec and (hosts or spec.selects_like_a_host):
        interception = outbound_captures(spec, families)
    return Policy(hosts, interception, facts)


def _has_tproxy_for_other_hosts(lists: Sequence[CaptureList]) -> bool:
    captures = (capture for spec in lists for capture in spec.captures)
    return any(capture.action == "tproxy" and capture.selector.direction == "in" for capture in captures)


def _require_separate_ports(lists: Sequence[CaptureList]) -> None:
    """Raise SpecError if a port of one spec's own proxy also gets another spec's traffic."""
    proxied = [(spec.name, capture) for spec in lists for capture in spec.captures if capture.is_proxied]
    owners = {port: name for name, capture in proxied if capture.is_own_proxy for port in capture.ports}
    for name, capture in proxied:
        for port in capture.ports & owners.keys():
            owner = owners[port]
            if owner != name or not capture.is_own_proxy:
                message = f"{capture.origin} of {name} uses port {port}, like the proxy of {owner}"
                raise SpecError(message, f"set proxy.ports in {owner} to another range, such as 65000-65100")


def _reply_interfaces(hosts: Sequence[HostSpec]) -> tuple[str, ...]:
    return tuple(sorted({name for host in hosts for name in host.routing.reply_interfaces}))


def _conflicts(spec: Spec | None, hosts: Sequence[HostSpec]) -> Iterator[str]:
    """Yield a message for each setting that keeps the specs from sharing a namespace."""
    backends = [host.name for host in hosts if host.routing.reply_via]
    if spec and spec.routing.reply_via:
        backends.append(spec.name)
    if len(backends) > 1:
        yield f"routing.replyVia: the specs {' and '.join(backends)} both set it; list all ports in one of them"
    names = _reply_interfaces(hosts)
    if len(names) > len(LINK_TABLES):
        yield f"routing.replyInterfaces: the specs list {len(names)} interfaces; use at most {len(LINK_TABLES)}"
    exits = {name for host in hosts for rule in host.rules for name in rule.to.interfaces}
    if len(exits) > len(labels.BOUND):
        yield f"to.interfaces: the specs list {len(exits)} interfaces; use at most {len(labels.BOUND)}, or a trailing +"
    if spec is None or not hosts:
        return
    unshared = {
        "profile": spec.profile != "meshnet",
        "marks": spec.marks != Marks(),
        "sidecar.mark": spec.sidecar.mark == spec.marks.inbound,  # a Host may route by that mark
        "routing.table": spec.routing.table != ROUTE_TABLE,
    }
    for field, is_changed in unshared.items():
        if not is_changed:
            continue
        yield (
            f"{field}: the Interception {spec.name} can't be combined with the Host {hosts[0].name}; "
            "use the default, or remove one of the specs"
        )


def _without_outbound(spec: Spec) -> Spec:
    """Return the spec without the settings that have become captures.

    The exclusions stay, because they also apply to the sidecar's connections to its own pod.
    """
    outbound = replace(spec.outbound, mode="none", otherwise="direct", users=ALL, groups=ALL, cgroups=ALL)
    return replace(spec, outbound=outbound, dns=Dns())


def _return_path(spec: Spec, families: tuple[Family, ...]) -> ReturnPath | None:
    if not spec.has_return_path:
        return None
    outbound = spec.outbound
    for_front_proxy = spec.routing.return_path
    # In a spec that intercepts, ``sidecar`` names that proxy and not the front proxy.
    names_front_proxy = spec.sidecar.has_identity and not spec.intercepts_anything
    return ReturnPath(
        "routing.returnPath" if for_front_proxy else "outbound.originalSource",
        families,
        ("tcp", "udp") if for_front_proxy else tuple(transport for transport, _ in outbound.listeners),
        for_anyone=for_front_proxy and not names_front_proxy,
        from_localhost=for_front_proxy,
        is_gateway=outbound.active and outbound.original_source and outbound.mode == "tproxy",
        clients=spec.interfaces.all_guests,
        keeps_port=outbound.original_port,
    )


def _merge(paths: list[ReturnPath]) -> ReturnPath | None:
    """Return one return path that serves the proxies of all specs."""
    if len(paths) < 2:
        return next(iter(paths), None)
    gateways = [path for path in paths if path.is_gateway]
    clients = None  # behind any interface
    if all(path.clients is not None for path in gateways):
        clients = tuple(dict.fromkeys(name for path in gateways for name in path.clients or ()))
    return ReturnPath(
        paths[0].origin,
        tuple(sorted({family for path in paths for family in path.families})),
        ("tcp", "udp"),
        for_anyone=True,  # at least one belongs to a Host
        from_localhost=any(path.from_localhost for path in paths),
        is_gateway=bool(gateways),
        clients=clients,
        keeps_port=any(path.keeps_port for path in paths),
        uses_mark=any(path.uses_mark for path in paths),
        uses_label=True,
    )
