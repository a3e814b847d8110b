"""Decide from the reports of ``up``'s workers whether an upstream, a resolver or the table of names fails clients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from meshnet.core.model.name_policy import NameRule
from meshnet.core.model.observed.health import Fault
from meshnet.core.model.own_proxy import Upstream
from meshnet.core.model.text import printable
from meshnet.host.health.egress_reports import EgressReport
from meshnet.host.health.faults import MIN_FAILURES, RECENT_SECONDS
from meshnet.host.proxy_counts import UpstreamHealth

UPSTREAM_FIXES: Mapping[str | None, str] = {
    "unreachable": "check that {url} runs, and that this host can reach it",
    "silent": "{url} doesn't answer: check the network on the way to it and behind it, or restart it",
    "closed": "{url} closes connections at once: check its scheme (http or socks5) and port, and who may use it",
    "uplink": "{url} answers, but reaches no site: check its own connection, its DNS and its next proxy",
    "login": "check the user and password for {url}",
    "certificate": (
        "to trust the CA of {url}, add it to the system's store, or start meshnet with SSL_CERT_FILE set to a file "
        "that all users can read. The certificate must also be current, and name the URL's host"
    ),
    "protocol": "correct the scheme or the port in {url}",
    "unusable": "make the passwordFile of {url} readable, and keep it private",
    None: "check that {url} runs, and the user and password for it",  # a worker of 0.5.0 reports no kind
}

HUNG_WORKER = Fault(
    "worker-hung",
    "tcp",
    "has a worker that hangs",
    "one of its processes doesn't answer, so some connections or all lookups wait",
    "meshnet replaces it by itself; if this lasts, check the host's load and restart the command or the unit",
)
FULL_TABLE = Fault(
    "names-full",
    "udp",
    "can't give new names an address",
    "the table of names is full",
    "wait until names have been unused for an hour, or widen names.ipv4 and names.ipv6 if the spec narrows them",
)


def upstream_faults(upstreams: Mapping[str, Upstream], reports: Sequence[EgressReport]) -> dict[str, Fault]:
    """Return the fault of each upstream that no worker has used since its last failure."""
    faults = {}
    for name, upstream in upstreams.items():
        entries = [report.upstreams[name] for report in reports if name in report.upstreams]
        limit = min([RECENT_SECONDS, *(entry.success for entry in entries if entry.success is not None)])
        failures = [(age, entry) for entry in entries for age in entry.failures if age < limit]
        if not failures:
            continue
        _, latest = min(failures, key=lambda failure: failure[0])
        if not latest.timed_out or len(failures) >= MIN_FAILURES:  # one timeout may be the destination's
            detail = f"its last attempt failed: {latest.reason}"
            fix = UPSTREAM_FIXES.get(latest.kind, UPSTREAM_FIXES[None]).format(url=upstream.url)
            faults[name] = Fault("upstream-failing", "tcp", f"can't connect through {name}", detail, fix)
    return faults


def upstream_states(reports: Sequence[EgressReport]) -> Iterator[UpstreamHealth]:
    """Yield the state of each upstream, which is the newest result that any worker has."""
    for name in sorted({name for report in reports for name in report.upstreams}):
        entries = [report.upstreams[name] for report in reports if name in report.upstreams]
        results = [(entry.success, "working") for entry in entries if entry.success is not None]
        results += ((age, "failing") for entry in entries for age in entry.failures if age < RECENT_SECONDS)
        _, state = min(results, default=(0, "untested"))
        yield UpstreamHealth(printable(name), state)


def without_replacement(
    failing: Iterable[str], upstreams: Mapping[str, Upstream], rules: Iterable[NameRule]
) -> set[str]:
    """Return the failing upstreams for which some rule has no other one."""
    down = set(failing)
    needed = set()
    for rule in rules:
        names = [name for name in rule.upstreams if name in upstreams]
        for transport in rule.transports or ("tcp", "udp"):
            suitable = {name for name in names if transport == "tcp" or upstreams[name].carries_udp}
            needed |= suitable if suitable <= down else set()
    return needed


def lookup_faults(reports: Sequence[EgressReport], failing_upstreams: Iterable[str]) -> Iterator[Fault]:
    """Yield the resolvers that fail, unless their upstream is the cause, and a full table of names."""
    down = set(failing_upstreams)
    faults = {}
    for entry in (entry for report in reports for entry in report.resolvers):
        if down.isdisjoint(entry.via):
            through = f" through {entry.via[0]}" if entry.via else ""
            summary = f"can't look names up at the resolver {entry.servers}{through}"
            detail = f"its last attempt failed: {entry.reason}"
            setting = "names.resolver or --resolver" if through else "/etc/resolv.conf"
            fix = f"check that the resolver runs and can be reached, or name another one in {setting}"
            faults[summary] = Fault("resolver-failing", "udp", summary, detail, fix)
    yield from faults.values()
    if any(report.names_full for report in reports):
        yield FULL_TABLE
