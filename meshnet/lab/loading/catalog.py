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
from meshnet.lab.scenario import Scenario, Variant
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
    """One line of ``meshnet lab list``. ``skip_reason`` is "" if the scenario can run on this machine."""

    name: str
    about: str
    runs: int
    skip_reason: str


def list_scenarios() -> tuple[ScenarioSummary, ...]:
    return tuple(
        ScenarioSummary(scenario.name, scenario.about, len(_for_this_kernel(scenario).runs), skip_reason(scenario))
        for scenario in all_scenarios()
    )


def all_scenarios() -> tuple[Scenario, ...]:
    return (*bundled_scenarios(), *conformance.scenarios())


def select_scenarios(names: Sequence[str]) -> tuple[tuple[Scenario, ...], dict[str, str]]:
    """Return the scenarios to run, and the reason for each skipped one. An empty ``names`` selects all scenarios.

    A name that no bundled scenario has may be the path of a file.
    Raises UsageError for an unknown name, and UnsupportedError if a named scenario cannot run on this machine.
    """
    by_name = {scenario.name: scenario for scenario in all_scenarios()}
    selected = [by_name.get(name) or _load_file(name, by_name) for name in dict.fromkeys(names or by_name)]
    counts = Counter(scenario.name for scenario in selected)
    if repeated := [name for name in counts if counts[name] > 1]:
        raise UsageError(f"two scenarios are named {repeated[0]}", hint="rename one file, or run them separately")
    skip_reasons = {scenario.name: reason for scenario in selected if (reason := skip_reason(scenario))}
    if names and skip_reasons:
        raise UnsupportedError([f"cannot run scenario {name}: {reason}" for name, reason in skip_reasons.items()])
    return tuple(_for_this_kernel(scenario) for scenario in selected if scenario.name not in skip_reasons), skip_reasons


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
