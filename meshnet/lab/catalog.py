"""Which scenarios there are, and which of them can't run here, with the reason."""

from __future__ import annotations

import difflib
import os
from pathlib import Path

from meshnet.lab import measured
from meshnet.lab.installed import (
    envoy_binary,
    haproxy_binary,
    java_binary,
    nginx_binary,
    openssl_binary,
    zookeeper_classes,
)
from meshnet.lab.loader import bundled_scenarios
from meshnet.model.errors import MissingToolError, UnsupportedError, UsageError
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from meshnet.lab.scenario import Scenario

NEEDS: dict[str, tuple[Callable[[], str], ...]] = {
    "envoy": (envoy_binary,),
    "nginx": (nginx_binary,),
    "haproxy": (haproxy_binary,),
    "openssl": (openssl_binary,),
    "zookeeper": (java_binary, zookeeper_classes),
}


@value
class ScenarioSummary:
    """A scenario in a list. ``skip_reason`` is why it can't run here, or nothing."""

    name: str
    about: str
    rows: int
    skip_reason: str


def list_scenarios() -> tuple[ScenarioSummary, ...]:
    return tuple(ScenarioSummary(item.name, item.about, len(item.rows), skip_reason(item)) for item in all_scenarios())


def all_scenarios() -> tuple[Scenario, ...]:
    """All scenarios: those that come with meshnet, then the measured rule sets where their files are."""
    return (*bundled_scenarios(), *measured.scenarios())


def missing_conformance_notice() -> str:
    """Why the measured rule sets are missing, in a line; empty when they aren't. UnsupportedError for that in CI."""
    if measured.scenarios():
        return ""
    said = f"the measured rule sets are left out: no {measured.SUBDIRECTORY} in {measured.conformance_directory()}"
    if os.environ.get("CI") == "true":
        raise UnsupportedError([said], hint="MESHNET_CONFORMANCE names the folder of the conformance files")
    return f"{said} (MESHNET_CONFORMANCE names the folder)"


def select_scenarios(names: Sequence[str]) -> tuple[tuple[Scenario, ...], dict[str, str]]:
    """Return the scenarios of these names, or all that can run here, and why others can't.

    UsageError for an unknown name, UnsupportedError if a scenario can't run that was asked for by name.
    """
    known = {scenario.name: scenario for scenario in all_scenarios()}
    for name in names:
        if name not in known:
            near = difflib.get_close_matches(name, known, 1)
            hint = f"{near[0]}?" if near else "meshnet lab list shows what there is"
            raise UsageError(f"there is no scenario {name}", hint=hint)
    wanted = [known[name] for name in dict.fromkeys(names or known)]
    reasons = {item.name: why for item in wanted if (why := skip_reason(item))}
    if names and reasons:
        raise UnsupportedError([f"{name}: {why}" for name, why in reasons.items()])
    return tuple(item for item in wanted if item.name not in reasons), reasons


def skip_reason(scenario: Scenario) -> str:
    """Why a scenario can't run here; empty when it can."""
    for need in sorted(scenario.needs):
        if need == "ids":
            if is_single_user_namespace():
                return "needs users other than one's own, and there is one in this user namespace"
            continue
        for find in NEEDS[need]:
            try:
                find()
            except MissingToolError as error:
                return f"{error.message}: {error.hint}"
    return ""


def is_single_user_namespace() -> bool:
    """Whether this user namespace has one user alone, as ``unshare -r`` makes it (user_namespaces(7), uid_map)."""
    try:
        lines = Path("/proc/self/uid_map").read_text(encoding="ascii").splitlines()
    except OSError:
        return False
    return sum(int(line.split()[2]) for line in lines) == 1
