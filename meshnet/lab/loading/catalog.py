"""List and select scenarios, and check whether they can run on this machine."""

from __future__ import annotations

import difflib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from meshnet.core.model.errors import MissingToolError, UnsupportedError, UsageError
from meshnet.lab.loading import conformance, user_file
from meshnet.lab.loading.loader import bundled_scenarios
from meshnet.lab.runs.unprivileged import Method, can_predict, fits_single_uid, with_single_uid
from meshnet.lab.scenario import Scenario, Variant
from meshnet.lab.testbed.access import FULL_ACCESS, Access
from meshnet.lab.testbed.installed import (
    envoy_binary,
    go_mmproxy_binary,
    haproxy_binary,
    java_binary,
    nginx_binary,
    nginx_stream_module,
    openssl_binary,
    redis_binary,
    squid_binary,
    zookeeper_classpath,
)
from meshnet.lab.testbed.network import kernel_families
from meshnet.lab.testbed.services import own_cgroup

TOOL_FINDERS: dict[str, tuple[Callable[[], str], ...]] = {
    "envoy": (envoy_binary,),
    "nginx": (nginx_binary,),
    "haproxy": (haproxy_binary,),
    "nginx-stream": (nginx_stream_module,),
    "go-mmproxy": (go_mmproxy_binary,),
    "squid": (squid_binary,),
    "redis": (redis_binary,),
    "openssl": (openssl_binary,),
    "zookeeper": (java_binary, zookeeper_classpath),
}
KERNEL_FEATURES: dict[str, tuple[Callable[[], object], str]] = {
    "br_netfilter": (Path("/proc/sys/net/bridge").exists, "br_netfilter is not loaded: run: modprobe br_netfilter"),
    "cgroup-v2": (own_cgroup, "it needs root and a writable cgroup v2 hierarchy"),
}


@dataclass(frozen=True, slots=True)
class ScenarioSummary:
    """One line of ``meshnet lab list``. ``skip_reason`` is "" if the scenario can run on this machine.

    ``missing`` lists what real traffic would need, if the scenario can only be predicted.
    """

    name: str
    about: str
    runs: int
    skip_reason: str
    old_name: str = ""
    missing: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Selection:
    """The scenarios that can run. ``methods`` and the reasons in ``skipped`` are keyed by scenario name."""

    scenarios: tuple[Scenario, ...]
    methods: dict[str, Method]
    skipped: dict[str, str]


def list_scenarios(access: Access = FULL_ACCESS) -> tuple[ScenarioSummary, ...]:
    summaries = []
    for scenario in all_scenarios():
        method = choose_method(scenario, access)
        run_count = len(_for_this_kernel(scenario).runs)
        summaries.append(
            ScenarioSummary(
                scenario.name, scenario.about, run_count, method.skip_reason, scenario.old_name, method.missing
            )
        )
    return tuple(summaries)


def all_scenarios() -> tuple[Scenario, ...]:
    return (*bundled_scenarios(), *conformance.scenarios())


def _scenarios_by_name() -> dict[str, Scenario]:
    """Return the bundled scenarios. One that is asked for by its old name also reports under that name."""
    by_name = {}
    for scenario in all_scenarios():
        by_name[scenario.name] = scenario
        if scenario.old_name:
            by_name[scenario.old_name] = replace(scenario, name=scenario.old_name)
    return by_name


def find_scenarios(names: Sequence[str]) -> tuple[Scenario, ...]:
    """Return the named scenarios, or all for no names. Raises UsageError for an unknown name.

    A name that no bundled scenario has may be the path of a file.
    """
    if not names:
        return all_scenarios()
    by_name = _scenarios_by_name()
    selected = tuple(by_name.get(name) or _load_file(name, by_name) for name in dict.fromkeys(names))
    counts = Counter(scenario.name for scenario in selected)
    if repeated := [name for name in counts if counts[name] > 1]:
        raise UsageError(f"two scenarios are named {repeated[0]}", hint="rename one file, or run them separately")
    return selected


def referenced_scenarios(scenarios: Sequence[Scenario]) -> tuple[Scenario, ...]:
    """Return the other scenarios that hold a problem or fix of ``scenarios``, with one run for each such variant."""
    references = {name for scenario in scenarios for name in (scenario.problem_variant, scenario.fix_variant)}
    other_names = {reference.partition("/")[0] for reference in references if "/" in reference}
    other_names -= {scenario.name for scenario in scenarios}
    if not other_names:
        return ()
    others = []
    for name, scenario in _scenarios_by_name().items():
        variants = tuple(
            replace(variant, families=variant.families[:1], backends=variant.backends[:1])
            for variant in scenario.variants
            if f"{name}/{variant.name}" in references
        )
        if variants and name in other_names:
            others.append(replace(scenario, variants=variants))
    return tuple(others)


def select_scenarios(names: Sequence[str]) -> tuple[tuple[Scenario, ...], dict[str, str]]:
    """Return the scenarios to run as root, and the reason for each skipped one. No names select all scenarios.

    Raises UsageError for an unknown name, and UnsupportedError if a named scenario cannot run on this machine.
    """
    selection = plan_runs(find_scenarios(names), FULL_ACCESS, may_skip=not names)
    return selection.scenarios, selection.skipped


def plan_runs(scenarios: Sequence[Scenario], access: Access, *, may_skip: bool) -> Selection:
    """Decide how each scenario runs. Without ``may_skip``, raises UnsupportedError if one cannot."""
    methods = {scenario.name: choose_method(scenario, access) for scenario in scenarios}
    skipped = {name: method.skip_reason for name, method in methods.items() if method.skip_reason}
    if skipped and not may_skip:
        raise UnsupportedError([f"cannot run scenario {name}: {reason}" for name, reason in skipped.items()])
    runnable = tuple(_for_this_kernel(scenario) for scenario in scenarios if scenario.name not in skipped)
    return Selection(runnable, methods, skipped)


def choose_method(scenario: Scenario, access: Access) -> Method:
    """Return the best way to run a scenario: as it is written, with a single uid, or in the simulator."""
    if access == FULL_ACCESS:
        return Method(skip_reason=skip_reason(scenario))
    if access.missing:
        missing = access.missing
    elif not all(map(fits_single_uid, scenario.variants)):
        missing = ("root, to run programs as several users",)
    elif reason := skip_reason(replace(scenario, variants=tuple(map(with_single_uid, scenario.variants)))):
        missing = (f"something that this machine lacks ({reason})",)
    else:
        return Method(has_single_uid=True)
    if can_predict(_for_this_kernel(scenario)):
        return Method(missing=missing)
    return Method(skip_reason=f"the simulator can't predict the outcome, and real traffic needs {'; '.join(missing)}")


def _for_this_kernel(scenario: Scenario) -> Scenario:
    """Return the scenario without its IPv6 runs if the kernel was booted without IPv6."""
    if 6 in kernel_families():
        return scenario
    variants = tuple(_ipv4_only(variant) for variant in scenario.variants if 4 in variant.families)
    return replace(scenario, variants=variants)


def _ipv4_only(variant: Variant) -> Variant:
    sysctls = ((key, number) for key, number in variant.sysctls if not key.replace(".", "/").startswith("net/ipv6/"))
    return replace(variant, families=(4,), sysctls=tuple(sysctls))


def _load_file(name: str, bundled: Iterable[str]) -> Scenario:
    if user_file.is_file_name(name):
        return user_file.load_scenario(name)
    suggestions = difflib.get_close_matches(name, bundled, n=1)
    hint = f"did you mean {suggestions[0]}?" if suggestions else "run 'meshnet lab list' to see the scenarios"
    raise UsageError(f"unknown scenario {name}", hint=hint)


def skip_reason(scenario: Scenario) -> str:
    """Return why a scenario cannot run on this machine, or "" if it can."""
    if not _for_this_kernel(scenario).variants:
        return "it needs IPv6, which is disabled in this kernel"
    for requirement in sorted(scenario.requirements):
        if requirement == "multiple-users":
            if is_single_user_namespace():
                return "it needs several uids, but this user namespace maps only one (run it with sudo instead)"
            continue
        if requirement in KERNEL_FEATURES:
            is_available, reason = KERNEL_FEATURES[requirement]
            if not is_available():
                return reason
            continue
        for find_tool in TOOL_FINDERS[requirement]:
            try:
                find_tool()
            except MissingToolError as error:
                return f"{error.message}: {error.hint}"
    return ""


def is_single_user_namespace() -> bool:
    """Return whether the current user namespace maps only one uid, as under ``unshare -r``."""
    try:
        lines = Path("/proc/self/uid_map").read_text(encoding="ascii").splitlines()
    except OSError:
        return False
    return sum(int(line.split()[2]) for line in lines) == 1  # the third column is the size of a uid range
