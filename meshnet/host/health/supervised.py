"""Ask the proxies that the stored specs need for their health, and for the names that they have seen."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.kernel import debug
from meshnet.core.kernel.abstract_sockets import abstract_names, connect_abstract
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import unqualified
from meshnet.core.model.observed.health import MAX_FAULTS, Fault, LimitedClient, ProxyHealth
from meshnet.core.model.ports import Transport
from meshnet.host.health.egress_faults import (
    HUNG_WORKER,
    lookup_faults,
    upstream_faults,
    upstream_states,
    without_replacement,
)
from meshnet.host.health.egress_reports import MAX_NAME_LENGTH as MAX_NAME_LENGTH
from meshnet.host.health.egress_reports import EgressReport, parse_egress_report
from meshnet.host.health.egress_reports import RuleNames as RuleNames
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
START = "start it with `meshnet up SPEC`, or put the spec in /etc/meshnet and see `meshnet systemd`"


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
            groups = policy().proxies[spec.name].groups()
            if groups:  # otherwise no rule can reach it
                yield _egress_health(namespace, policy(), spec, tuple(sorted({group.port for group in groups})))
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

    Return None if no proxy can be asked, or a worker is missing.
    """
    try:
        by_server = {server: _ask(namespace, server) for server in {name, *specs}}
    except (OSError, ValueError) as error:
        debug.log_discarded(error)
        return None
    rules: dict[str, RuleNames] = {}
    for server, reports in by_server.items():
        if not _is_complete(reports):
            return None
        for label, names in (item for report in reports for item in report.rules.items()):
            origin, owner = unqualified(label)
            if (owner or server) == name:
                rules.setdefault(origin, RuleNames()).add(names)
    return rules if rules or by_server[name] else None


def read_counts(namespace: Namespace, proxies: Iterable[ProxyHealth]) -> Iterator[ProxyCounts]:
    """Yield the counts of each spec's proxy whose workers all answer."""
    for proxy in proxies:
        answers = proxy.state in ("healthy", "unhealthy") and HUNG_WORKER not in proxy.faults
        if proxy.program != "proxy" or not answers:
            continue
        try:
            reports = _ask(namespace, proxy.name)
        except (OSError, ValueError) as error:
            debug.log_discarded(error)
            continue
        counts = [report.counts for report in reports if report.counts]
        if counts and _is_complete(reports):
            yield replace(sum_reports(proxy.name, counts), upstreams=tuple(upstream_states(reports)))


def _is_complete(reports: Sequence[EgressReport]) -> bool:
    """Return whether there is one report from each worker. While one is being replaced, their sum would be too low."""
    return all(report.workers in (None, len(reports)) for report in reports)


def _egress_health(namespace: Namespace, policy: Policy, spec: HostSpec, ports: tuple[int, ...]) -> ProxyHealth:
    try:
        reports = _ask(namespace, spec.name)
    except TimeoutError:
        return ProxyHealth("proxy", spec.name, ports, "unhealthy", (HUNG_WORKER,))
    except (OSError, MeshnetError) as error:
        return ProxyHealth("proxy", spec.name, ports, "unknown", reason=f"it can't be asked: {describe_error(error)}")
    except ValueError:
        return ProxyHealth("proxy", spec.name, ports, "unknown", reason="it can't be asked: its answer is invalid")
    if not reports:
        return ProxyHealth("proxy", spec.name, ports, "stopped", (_not_running(namespace, spec, "tcp"),))
    faults, replaced = _find_faults(policy, spec, reports)
    return ProxyHealth(
        "proxy",
        spec.name,
        ports,
        "unhealthy" if faults else "healthy",
        faults[:MAX_FAULTS],
        limited_clients=_limited_clients(reports),
        replaced_upstreams=replaced,
        validating_clients=tuple(sorted({client for report in reports for client in report.validating})),
    )


def _limited_clients(reports: Sequence[EgressReport]) -> tuple[LimitedClient, ...]:
    counts: Counter[tuple[str, str]] = Counter()
    for report in reports:
        for limited in report.limited:
            counts[limited.client, limited.resource] += limited.count
    return tuple(LimitedClient(*key, count) for key, count in counts.most_common(MAX_LIMITED_CLIENTS))


def _not_running(namespace: Namespace, spec: HostSpec, transport: Transport) -> Fault:
    detail = f"nothing runs the proxies of the spec {spec.name}, so its traffic stops"
    fix = START
    with contextlib.suppress(OSError):
        if has_supervisor(namespace, spec.name):
            detail = f"the supervisor of the spec {spec.name} runs, but waits for a container, an address or a port"
            fix = "read the log of `meshnet up` or of the unit"
    return Fault("not-running", transport, "is not running", detail, fix)


def _find_faults(
    policy: Policy, spec: HostSpec, reports: Sequence[EgressReport]
) -> tuple[tuple[Fault, ...], tuple[Fault, ...]]:
    """Return the faults that clients meet, and those of the upstreams that others have replaced."""
    upstreams = {name: upstream for name, (_, upstream) in policy.upstreams(spec.name).items()}
    failing = upstream_faults(upstreams, reports)
    rules = (rule for group in policy.proxies[spec.name].groups() for member in group.specs for rule in member.rules)
    needed = without_replacement(failing, upstreams, rules)
    faults = (*(fault for name, fault in failing.items() if name in needed), *lookup_faults(reports, failing))
    return faults, tuple(fault for name, fault in failing.items() if name not in needed)


def _ask(namespace: Namespace, name: str) -> list[EgressReport]:
    """Return the report of each worker. Raises OSError or ValueError."""
    with connect_workers(namespace, name) as reports:
        return [parse_egress_report(document) for document in reports.values()]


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
        if not all(isinstance(report, dict) and report.get("version") == REPORT_VERSION for report in reports.values()):
            raise ValueError("unknown version")
        yield reports
