"""Which sites an upstream has lately reached or missed. That tells a lost uplink from one dead site.

Misses only raise a suspicion, which a test of these sites settles. Sites that have worked are kept apart from the
misses, so a client can't make an upstream look broken by asking for dead sites.

The test needs three known sites, or two if one has worked.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

MAX_SITES = 3
"""How many sites each list keeps."""

MIN_SITES = 3
MIN_SITES_WITH_PROVEN = 2
"""How many different sites must fail for an outage, without and with one that has worked before."""


class Site(NamedTuple):
    """A destination as the client ``name``d it, and the ``host`` that the upstream was asked for."""

    name: str
    host: str
    port: int


class RecentSites(dict[str, tuple[float, Site]]):
    """The last few sites with their times, by name."""

    def add(self, site: Site, at: float) -> None:
        if self.time_of(site) <= at:
            self[site.name] = at, site
        if len(self) > MAX_SITES:
            _, oldest = min(self.values())
            del self[oldest.name]

    def time_of(self, site: Site) -> float:
        return self[site.name][0] if site.name in self else 0.0

    def since(self, start: float) -> list[Site]:
        """Return the sites from after a time, the newest first."""
        return [site for at, site in sorted(self.values(), reverse=True) if at > start]


@dataclass(slots=True)
class Reach:
    """What is known about the way from one upstream to the sites.

    Attributes:
        proven: Sites that have sent data through it.
        accepted: Sites for which it, or another upstream of the same rule, has reported success.
        missed: Sites that it couldn't reach, took long for, or closed without data.
        waiting: When the attempts began that have no answer yet.
        passed_at: When a request last got through.
        confirms_early: It may report success before it connects, as sing-box, Xray and mihomo do.
    """

    proven: RecentSites = field(default_factory=RecentSites)
    accepted: RecentSites = field(default_factory=RecentSites)
    missed: RecentSites = field(default_factory=RecentSites)
    waiting: dict[Site, float] = field(default_factory=dict)
    passed_at: float = 0.0
    confirms_early: bool = False

    def note_data(self, site: Site, started: float) -> None:
        """Record that a connection from the time ``started`` has received data."""
        if self.missed.time_of(site) < started:  # otherwise the data may be the upstream's own error page
            self.proven.add(site, started)
            self.passed_at = max(self.passed_at, started)

    def note_silence(self, site: Site, started: float, now: float) -> None:
        """Record that a connection from the time ``started`` was confirmed, but has ended without data."""
        if self.missed.time_of(site) < started:  # otherwise it may have been confirmed after its client had given up
            self.confirms_early = True
        self.missed.add(site, now)

    def miss_overdue(self, deadline: float) -> None:
        """Count the attempts from before a time as misses. A dead link often gives no error."""
        for site, started in list(self.waiting.items()):
            if started <= deadline:
                del self.waiting[site]
                self.missed.add(site, started)

    def sites_to_test(self) -> list[Site]:
        """Return the sites that would show an outage, the most promising first, or none if there is no suspicion."""
        missed = self.missed.since(self.passed_at)
        if not missed:
            return []
        sites: dict[str, Site] = {}
        for site in (*self.proven.since(0), *self.accepted.since(0), *missed):
            sites.setdefault(site.name, site)
        return sorted(sites.values(), key=missed.__contains__)

    def are_enough(self, sites: list[Site]) -> bool:
        """Return whether it is an outage if all of these sites fail."""
        has_proven = any(site.name in self.proven for site in sites)
        return len(sites) >= (MIN_SITES_WITH_PROVEN if has_proven else MIN_SITES)
