"""The table of checks: each reason why a spec may not work on this host, although its rules load.

A check is a function that takes the ``CombinedSpecs`` and yields each warning's text. The per-pod programs run none.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from meshnet.checks import cgroups, containers, forwarding, interfaces, lockout, loops_and_leaks, other_rules
from meshnet.checks.any_host import spec_warnings
from meshnet.checks.hairpin import hairpin_warnings
from meshnet.checks.local_upstreams import local_upstream_warnings
from meshnet.checks.lookup_services import lookup_service_warnings
from meshnet.checks.overruled import overruled_warnings
from meshnet.checks.own_proxy import own_proxy_warnings
from meshnet.checks.passthrough import passthrough_warnings
from meshnet.checks.vpns import exit_node_warnings, vpn_mark_warnings
from meshnet.checks.writable import writable_warnings
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.reconciler.session import Session
from meshnet.host.combined_specs import CombinedSpecs

MAX_WARNINGS_PER_CHECK = 10


class Stage(Enum):
    """When a check runs."""

    BEFORE = auto()
    """Before the change, whose addresses and routes would hide what the host was like."""

    AFTER = auto()
    """After the change, and in a dry run."""

    LOADED = auto()
    """After the change only, because the check reads meshnet's rules from the kernel."""


@dataclass(frozen=True, slots=True)
class Check:
    """A check for one reason why a spec may not work on this host.

    ``subject`` completes "cannot check". ``limit`` is None if the function limits its own warnings.
    ``misses_clients``: real clients are left out although test packets pass, so ``verify`` runs the check too.
    ``is_about_restarts``: a unit that applies the spec before each start of a service skips the check.
    """

    subject: str
    find: Callable[[CombinedSpecs], Iterable[str]]
    stage: Stage = Stage.BEFORE
    limit: int | None = MAX_WARNINGS_PER_CHECK
    misses_clients: bool = False
    is_about_restarts: bool = False

    def run(self, combined: CombinedSpecs) -> list[str]:
        """Return the first distinct warnings, without computing the others. A failure is one more warning."""
        warnings: dict[str, None] = {}
        try:
            for warning in self.find(combined):
                warnings[warning] = None
                if len(warnings) == self.limit:
                    break
        except (MeshnetError, OSError) as error:
            return [*warnings, f"cannot check {self.subject}: {describe_error(error)}"]
        return list(warnings)


def _spec_warnings(combined: CombinedSpecs) -> Iterator[str]:
    return (warning for spec in combined.new for warning in spec_warnings(spec, combined.facts, combined.own))


def _tunnel_warnings(combined: CombinedSpecs) -> Iterator[str]:
    if any(spec.has_tunnel for spec in combined.new_hosts):  # most hosts needn't load the simulator
        from meshnet.checks.tunnels import tunnel_warnings

        yield from tunnel_warnings(combined.namespace)


CHECKS = (
    Check("for cgroups that restart", cgroups.restart_warnings, is_about_restarts=True),
    Check("the spec", _spec_warnings, limit=None),
    Check("for services that would be cut off", lockout.lockout_warnings),
    Check("the replies of SSH", lockout.reply_warnings),
    Check("for ports without a proxy", lockout.missing_proxies),
    Check("hairpin", hairpin_warnings, misses_clients=True),
    Check("for loops", loops_and_leaks.loop_warnings),
    Check("for DNS leaks", loops_and_leaks.leak_warnings),
    Check("meshnet's own proxy", own_proxy_warnings),
    Check("the upstreams on this host", local_upstream_warnings),
    Check("systemd-resolved and nscd", lookup_service_warnings),
    Check("Tailscale's lookups", exit_node_warnings),
    Check("a VPN's own connections", vpn_mark_warnings),
    Check("the specs against each other", overruled_warnings),
    Check("br_netfilter", interfaces.br_netfilter_warnings),
    Check("src_valid_mark", interfaces.source_validation_warnings),
    Check("the pod's sysctls", interfaces.pod_sysctl_warnings),
    Check("the interfaces", interfaces.interface_warnings, misses_clients=True),
    Check("the reply interfaces", interfaces.reply_link_warnings, misses_clients=True),
    Check("forwarding", forwarding.router_warnings, misses_clients=True),
    Check("IP forwarding", forwarding.forwarding_warnings, misses_clients=True),
    Check("who can change the files", writable_warnings),
    Check("the passthrough addresses", passthrough_warnings),
    Check("the cgroups", cgroups.cgroup_warnings),
    Check("the containers", containers.container_warnings),
    Check("Docker's resolver", containers.docker_dns_warnings),
    Check("the firewall, rp_filter and AllowedIPs", _tunnel_warnings, Stage.LOADED),
    Check("other programs' rules", other_rules.leftover_warnings, Stage.AFTER, other_rules.MAX_WARNINGS),
    Check("other programs' rules", other_rules.conflict_warnings, Stage.LOADED, limit=None),
    Check("the rules against spoofing", other_rules.spoof_guard_warnings, Stage.LOADED),
    Check("the rules that the proxy passes", other_rules.passed_rule_warnings, Stage.AFTER, limit=None),
)


def run_checks(combined: CombinedSpecs, *stages: Stage, follows_restarts: bool = False) -> list[str]:
    """Return the warnings of the checks in these stages, in the order of the table."""
    checks = (check for check in CHECKS if check.stage in stages and not (follows_restarts and check.is_about_restarts))
    warnings = [warning for check in checks for warning in check.run(combined)]
    other_rules.forget_reading(combined)
    return warnings


def missed_clients(session: Session, spec: AnySpec) -> list[str]:
    """Return the reasons why real clients are left out, although test packets pass."""
    combined = CombinedSpecs(session, (spec,), (spec,))
    return [warning for check in CHECKS if check.misses_clients for warning in check.run(combined)]
