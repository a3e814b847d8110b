"""Ask the proxies that the stored specs need for their health, and for the names that they have seen."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.kernel.abstract_sockets import abstract_names, connect_abstract
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import unqualified
from meshnet.core.model.observed.health import MAX_FAULTS, Fault, LimitedClient, ProxyHealth, State
from meshnet.core.model.ports import Transport
from meshnet.core.model.text import printable
from meshnet.host.health.egress_faults import HUNG_WORKER, lookup_faults, upstream_faults, without_replacement
from meshnet.host.health.faults import RECENT_SECONDS
from meshnet.host.health.reports import MAX_REPORT_BYTES
from meshnet.host.locks import has_supervisor
from meshnet.host.proxy_counts import ProxyCounts, sum_reports
from meshnet.host.store_format import Stored
from meshnet.host.stored_facts import stored_policy
from meshnet.host.unwrap_specs import spec_name
from meshnet.proxy.egress.usage import HEALTH_PREFIX, MAX_LIMITED_CLIENTS
from meshnet.proxy.health.server import PREFIX, REPORT_VERSION
from meshnet.proxy.unwrap.settings import Unwrap

TIMEOUT_SECONDS = 3.0
MAX_NAME_LENGTH = 253
START = "start it with `meshnet up SPEC`, or put the spec in /etc/meshnet and see `meshnet systemd`"


@dataclass(slots=True)
class RuleNames:
    """What the proxy did for one rule since it started, or since the rules changed."""

    by_name: int = 0
    allowed: Counter[str] = field(default_factory=Counter)
    refused: Counter[str] = field(default_factory=Counter)


def read_supervised_health(
    namespace: Namespace, stored: Stored, running: Sequence[ProxyHealth]
) -> Iterator[ProxyHealth]:
    """Yield the proxy of each spec with ``action: proxy``, and each ``unwrap`` of a spec that isn't ``running``."""
    known = {proxy.name for proxy in running}
    policy = cache(partial(stored_policy, namespace, stored.specs))
    for entry in stored.specs:
        spec = entry.spec
        if not isinstance(spec, HostSpec):
            continue
        if spec.uses_own_proxy:
            yield from _egress_health(namespace, policy(), spec)
        for unwrap in spec.unwrap:
            for transport in unwrap.transports:
                settings = Unwrap.from_entry(unwrap, transport, 0)
                if spec_name(settings) not in known:
                    ports = (settings.listen[0].port,)
                    fault = _not_running(namespace, spec, transport)
                    yield ProxyHealth(
                        "unwrap", spec_name(settings), ports, "stopped", (fault,), "", unwrap.container or ""
                    )


def read_names(namespace: Namespace, name: str, specs: Iterable[str] = ()) -> dict[str, RuleNames] | None:
    """Return the names that a spec's rules have taken, also in the proxies of other ``specs``.

    Return None if no proxy can be asked.
    """
    rules: dict[str, RuleNames] = {}
    with contextlib.suppress(OSError, ValueError, TypeError, LookupError, AttributeError):
        reports = [(server, report) for server in {name, *specs} for report in _ask(namespace, server)]
        counted = ((server, item) for server, report in reports for item in report["rules"].items())
        for server, (label, usage) in counted:
            origin, owner = unqualified(label)
            if (owner or server) != name:
                continue
            total = rules.setdefault(origin, RuleNames())
            total.by_name += int(usage["by_name"])
            for counter, counts in ((total.allowed, usage["allowed"]), (total.refused, usage["refused"])):
                counter.update({printable(host, MAX_NAME_LENGTH): int(count) for host, count in counts.items()})
        return rules if rules or name in dict(reports) else None
    return None


def read_counts(namespace: Namespace, proxies: Iterable[ProxyHealth]) -> Iterator[ProxyCounts]:
    """Yield the counts of each spec's proxy whose workers all answer."""
    for proxy in proxies:
        answers = proxy.state in ("healthy", "unhealthy") and HUNG_WORKER not in proxy.faults
        if proxy.program == "proxy" and answers:
            with contextlib.suppress(OSError, ValueError, TypeError, LookupError, OverflowError):
                yield sum_reports(proxy.name, _ask(namespace, proxy.name))


def _egress_health(namespace: Namespace, policy: Policy, spec: HostSpec) -> Iterator[ProxyHealth]:
    ports = tuple(sorted(group.port for group in policy.proxies[spec.name].groups()))
    if not ports:  # no rule can reach it
        return
    state: State
    try:
        reports = _ask(namespace, spec.name)
        faults, replaced = (
            _find_faults(policy, spec, reports) if reports else ((_not_running(namespace, spec, "tcp"),), ())
        )
        if not reports:
            state = "stopped"
        elif faults:
            state = "unhealthy"
        else:
            state = "healthy"
        limited = _limited_clients(reports)
        validating = _validating_clients(reports)
    except TimeoutError:
        yield ProxyHealth("proxy", spec.name, ports, "unhealthy", (HUNG_WORKER,))
    except (OSError, MeshnetError, ValueError, TypeError, LookupError, AttributeError) as error:
        reason = describe_error(error) if isinstance(error, OSError | MeshnetError) else "its answer is invalid"
        yield ProxyHealth("proxy", spec.name, ports, "unknown", reason=f"it can't be asked: {reason}")
    else:
        yield ProxyHealth(
            "proxy",
            spec.name,
            ports,
            state,
            faults[:MAX_FAULTS],
            limited_clients=limited,
            replaced_upstreams=replaced,
            validating_clients=validating,
        )


def _limited_clients(reports: Sequence[Any]) -> tuple[LimitedClient, ...]:
    counts: Counter[tuple[str, str]] = Counter()
    for client, resource, count, age in (entry for report in reports for entry in report.get("limited", ())):
        if age < RECENT_SECONDS:
            counts[printable(client), printable(resource)] += int(count)
    return tuple(LimitedClient(*key, count) for key, count in counts.most_common(MAX_LIMITED_CLIENTS))


def _validating_clients(reports: Sequence[Any]) -> tuple[str, ...]:
    ages = (entry for report in reports for entry in report.get("validating", {}).items())
    return tuple(sorted({printable(client) for client, age in ages if age < RECENT_SECONDS}))


def _not_running(namespace: Namespace, spec: HostSpec, transport: Transport) -> Fault:
    detail = f"nothing runs the proxies of the spec {spec.name}, so its traffic stops"
    fix = START
    with contextlib.suppress(OSError):
        if has_supervisor(namespace, spec.name):
            detail = f"the supervisor of the spec {spec.name} runs, but waits for a container, an address or a port"
            fix = "read the log of `meshnet up` or of the unit"
    return Fault("not-running", transport, "is not running", detail, fix)


def _find_faults(policy: Policy, spec: HostSpec, reports: Sequence[Any]) -> tuple[tuple[Fault, ...], tuple[Fault, ...]]:
    """Return the faults that clients meet, and those of the upstreams that others have replaced."""
    upstreams = {name: upstream for name, (_, upstream) in policy.upstreams(spec.name).items()}
    failing = upstream_faults(upstreams, reports)
    rules = (rule for group in policy.proxies[spec.name].groups() for member in group.specs for rule in member.rules)
    needed = without_replacement(failing, upstreams, rules)
    faults = (*(fault for name, fault in failing.items() if name in needed), *lookup_faults(reports, failing))
    return faults, tuple(fault for name, fault in failing.items() if name not in needed)


def _ask(namespace: Namespace, name: str) -> list[Any]:
    """Return the report of each worker. Raises OSError or ValueError."""
    with connect_workers(namespace, name) as reports:
        return list(reports.values())


@contextlib.contextmanager
def connect_workers(namespace: Namespace, name: str) -> Iterator[dict[socket.socket, Any]]:
    """Yield a connection to each worker of a spec, with its report. Only a socket that root opened counts."""
    reports = {}
    deadline = time.monotonic() + TIMEOUT_SECONDS
    prefix = f"{PREFIX}{HEALTH_PREFIX}{name}/"
    with namespace.entered(), contextlib.ExitStack() as stack:
        for suffix in filter(re.compile("[0-9a-f]{16}").fullmatch, abstract_names(prefix)):
            try:
                connection, uid = connect_abstract(prefix + suffix)
            except (ConnectionRefusedError, FileNotFoundError):  # it has just ended
                continue
            stack.enter_context(connection)
            if uid == 0:
                connection.settimeout(max(0.0, deadline - time.monotonic()))
                reports[connection] = json.loads(connection.recv(MAX_REPORT_BYTES))
        if any(report["version"] != REPORT_VERSION for report in reports.values()):
            raise ValueError("unknown version")
        yield reports
