"""Find an upstream on this host that takes clients out of the interfaces to which ``to.interfaces`` confines them.

Such an upstream makes its own connections, so only the rules for its own user apply to them.
"""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.checks.lockout import REMOTE_CLIENTS
from meshnet.checks.loops_and_leaks import WEB_PORT, flow_of
from meshnet.core.model.cidr import LOOPBACK, parse_address
from meshnet.core.model.confinement import Confinement
from meshnet.core.model.name_policy import FAMILIES, Address, NameRule, SenderGroup
from meshnet.core.model.own_proxy import Upstream
from meshnet.core.model.proxy_address import parse_proxy_url
from meshnet.core.model.value import replace
from meshnet.host.combined_specs import CombinedSpecs

UNLISTED_INTERFACE = "/"
"""No interface can have this name, so no rule lists it."""


def local_upstream_warnings(combined: CombinedSpecs) -> Iterator[str]:
    for name, proxy in combined.policy.proxies.items():
        for group in proxy.groups():
            confining = _confining_rule(group)
            if confining is None:
                continue
            for upstream in combined.policy.hosts[name].upstreams:
                is_used = any(upstream.name in rule.upstreams for rule in group.rules)
                if is_used and _is_local(combined, upstream) and not _is_confined(combined, name, upstream):
                    yield (
                        f"the upstream {upstream.name} of {name} runs on this host, so clients can leave "
                        f"{' or '.join(confining.interfaces)} through it, in spite of {confining.origin} of "
                        f"{confining.spec or name}. Confine the upstream's user too, in a spec of its own"
                    )


def _confining_rule(group: SenderGroup) -> NameRule | None:
    """Return a rule that would limit the interfaces of a group's connections to a remote upstream."""
    confinement = Confinement(group.specs_with_interfaces, listing=(), is_indirect=True)
    for family in FAMILIES:
        remote = Address(family, REMOTE_CLIENTS[family])
        for rules in confinement.limits(remote, "tcp", WEB_PORT):
            return rules[0]
    return None


def _is_local(combined: CombinedSpecs, upstream: Upstream) -> bool:
    host = parse_proxy_url(upstream.url).host
    try:
        family, number = parse_address(host)
    except ValueError:
        return host == "localhost"
    is_own = any((own.family, own.number) == (family, number) for own in combined.addresses)
    return is_own or LOOPBACK[family].contains(family, number)


def _is_confined(combined: CombinedSpecs, spec_name: str, upstream: Upstream) -> bool:
    """Return whether the upstream is running, and the specs reject its own connections outside listed interfaces."""
    port = parse_proxy_url(upstream.url).port
    captures = next(captures for captures in combined.lists if captures.name == spec_name)
    for listener in combined.owned_listeners:
        if (listener.transport, listener.port) == ("tcp", port):
            flow = flow_of(listener, captures, 4, REMOTE_CLIENTS[4], WEB_PORT)
            prediction = combined.predict(replace(flow, interface=UNLISTED_INTERFACE))
            return prediction.disposition == "rejected"
    return False
