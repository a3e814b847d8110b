"""Parse the report of one worker of ``action: proxy``. A worker isn't trusted, and may be of an earlier release."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from meshnet.core.model.observed.health import LimitedClient
from meshnet.core.model.text import printable
from meshnet.host.health.faults import RECENT_SECONDS
from meshnet.host.proxy_counts import MAX_LABEL_LENGTH, LookupCount, ProxyCounts, RuleTraffic, TableUse
from meshnet.proxy.egress.usage import MAX_REASON_LENGTH

MAX_NAME_LENGTH = 253


@dataclass(slots=True)
class RuleNames:
    """What the proxy did for one rule since it started, or since the rules changed."""

    by_name: int = 0
    allowed: Counter[str] = field(default_factory=Counter)
    refused: Counter[str] = field(default_factory=Counter)

    def add(self, other: RuleNames) -> None:
        self.by_name += other.by_name
        self.allowed.update(other.allowed)
        self.refused.update(other.refused)


@dataclass(frozen=True, slots=True)
class UpstreamReport:
    """How many seconds ago an upstream's last ``success`` and its ``failures`` were, and why the last one happened."""

    success: float | None
    failures: tuple[float, ...]
    timed_out: bool
    reason: str
    kind: str | None


@dataclass(frozen=True, slots=True)
class ResolverReport:
    """Resolvers that fail, with the upstreams that lead to them."""

    servers: str
    via: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class EgressReport:
    """The answer of one worker. Earlier releases report no ``counts``, or not how many ``workers`` there should be."""

    workers: int | None
    counts: ProxyCounts | None
    rules: dict[str, RuleNames]
    upstreams: dict[str, UpstreamReport]
    resolvers: tuple[ResolverReport, ...]
    limited: tuple[LimitedClient, ...]
    validating: tuple[str, ...]
    names_full: bool


def parse_egress_report(document: Any) -> EgressReport:
    """Return the report in a decoded JSON document. Raises ValueError if it is invalid."""
    try:
        return EgressReport(
            workers=int(document["workers"]) if "workers" in document else None,
            counts=_counts(document) if "traffic" in document else None,
            rules={label: _rule_names(entry) for label, entry in document.get("rules", {}).items()},
            upstreams={name: _upstream(entry) for name, entry in document["upstreams"].items()},
            resolvers=tuple(map(_resolver, document.get("resolvers", ()))),
            limited=tuple(
                LimitedClient(_label(client), _label(resource), int(count))
                for client, resource, count, age in document.get("limited", ())
                if age < RECENT_SECONDS
            ),
            validating=tuple(
                _label(client) for client, age in document.get("validating", {}).items() if age < RECENT_SECONDS
            ),
            names_full=bool(document.get("names_full")),
        )
    except (TypeError, LookupError, AttributeError, OverflowError) as error:
        raise ValueError("invalid report") from error


def _label(value: object) -> str:
    return printable(str(value), MAX_LABEL_LENGTH)


def _counts(document: Any) -> ProxyCounts:
    traffic = (RuleTraffic(_label(rule), _label(via), *map(int, rest)) for rule, via, *rest in document["traffic"])
    lookups = (LookupCount(_label(result), int(count)) for result, count in document["lookups"])
    tables = (TableUse(_label(table), int(entries), int(capacity)) for table, entries, capacity in document["tables"])
    return ProxyCounts("", tuple(traffic), tuple(lookups), tuple(tables))


def _rule_names(entry: Any) -> RuleNames:
    return RuleNames(int(entry["by_name"]), _names(entry["allowed"]), _names(entry["refused"]))


def _names(counts: Any) -> Counter[str]:
    return Counter({printable(host, MAX_NAME_LENGTH): int(count) for host, count in counts.items()})


def _upstream(entry: Any) -> UpstreamReport:
    return UpstreamReport(
        success=float(entry["success"]) if "success" in entry else None,
        failures=tuple(map(float, entry.get("failures", ()))),
        timed_out=bool(entry.get("timed_out")),
        reason=printable(str(entry.get("reason", "")), MAX_REASON_LENGTH),
        kind=str(entry["kind"]) if "kind" in entry else None,
    )


def _resolver(entry: Any) -> ResolverReport:
    servers = printable(" or ".join(entry["servers"]), MAX_REASON_LENGTH)
    return ResolverReport(servers, tuple(map(_label, entry["via"])), printable(str(entry["reason"]), MAX_REASON_LENGTH))
