"""Choose the resources of the added containers so that the pod keeps its QoS class and passes the same quotas."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fractions import Fraction
from typing import Literal

from meshnet.core.model.errors import UsageError
from meshnet.kube.objects import Object, all_containers, mapping_at, value_at

QosClass = Literal["Guaranteed", "Burstable", "BestEffort"]
Amounts = tuple[str, str]
"""A request and a limit. Either may be NONE."""

NONE = "none"
NAMES = ("cpu", "memory")
BURSTABLE = {"cpu": ("10m", NONE), "memory": ("64Mi", "256Mi")}
LIMITED_CPU = ("10m", "500m")
GUARANTEED = {"cpu": ("250m", "250m"), "memory": ("256Mi", "256Mi")}
UNSET = dict.fromkeys(NAMES, (NONE, NONE))
MIN_MEMORY_LIMIT = "40Mi"

QUANTITY = re.compile(
    r"(\+?(?:[0-9]{1,20}\.?[0-9]{0,20}|\.[0-9]{1,20})(?:[eE][-+]?[0-9]{1,2})?)([KMGTPE]i|[numkMGTPE])?"
)
MULTIPLIERS = {f"{letter}i": Fraction(1024**power) for power, letter in enumerate("KMGTPE", 1)} | {
    suffix: Fraction(1000) ** power for power, suffix in enumerate(("n", "u", "m", None, *"kMGTPE"), -3)
}


def parse_quantity(value: object) -> Fraction | None:
    """Return the amount of a Kubernetes quantity such as 100m or 64Mi, or None if it isn't one."""
    match = QUANTITY.fullmatch(str(value))
    return Fraction(match[1]) * MULTIPLIERS[match[2]] if match else None


def _amount(value: object) -> Fraction:
    return parse_quantity(value) or Fraction(0)


def _request_and_limit(owner: Object, name: str) -> tuple[Fraction, Fraction]:
    """A missing request defaults to the limit, and Kubernetes treats zero as none."""
    request = value_at(owner, "resources", "requests", name)
    limit = value_at(owner, "resources", "limits", name)
    return _amount(limit if request is None else request), _amount(limit)


def has_pod_resources(pod: Object) -> bool:
    return any(any(_request_and_limit(mapping_at(pod, "spec"), name)) for name in NAMES)


def qos_class(containers: list[Object]) -> QosClass:
    pairs = [_request_and_limit(container, name) for container in containers for name in NAMES]
    if not any(map(any, pairs)):
        return "BestEffort"
    return "Guaranteed" if all(limit and request == limit for request, limit in pairs) else "Burstable"


def choose_resources(pod: Object, choices: Mapping[str, str]) -> Object:
    """Return a container's ``resources``. ``choices`` has keys such as cpu-request. Raises UsageError."""
    defaults = _defaults(pod)
    resources: Object = {"requests": {}, "limits": {}}
    for name in NAMES:
        request = choices.get(f"{name}-request")
        limit = choices.get(f"{name}-limit")
        if defaults is GUARANTEED:
            request, limit = request or limit, limit or request
        request, limit = _complete(name, request, limit, defaults[name])
        resources["requests"] |= {} if request == NONE else {name: request}
        resources["limits"] |= {} if limit == NONE else {name: limit}
    if 0 < _amount(memory := resources["limits"].get("memory")) < _amount(MIN_MEMORY_LIMIT):
        raise UsageError(f"the proxy can't start with a memory limit of {memory}", f"allow at least {MIN_MEMORY_LIMIT}")
    return {key: amounts for key, amounts in resources.items() if amounts}


def _defaults(pod: Object) -> Mapping[str, Amounts]:
    if has_pod_resources(pod):  # they decide the class, and a container's own would have to fit in them
        return UNSET
    containers = all_containers(pod)
    match qos_class(containers):
        case "Guaranteed":
            return GUARANTEED
        case "BestEffort":
            return UNSET
    # A quota on limits.cpu needs a limit on every container. Otherwise a limit would only slow the proxy down.
    limits_cpu = all(_request_and_limit(container, "cpu")[1] for container in containers)
    return BURSTABLE | {"cpu": LIMITED_CPU} if limits_cpu else BURSTABLE


def _complete(name: str, request: str | None, limit: str | None, defaults: Amounts) -> Amounts:
    """Fill in the defaults. One that contradicts a choice gives way."""
    full_request = request or defaults[0]
    full_limit = limit or defaults[1]
    if full_limit == NONE or _amount(full_request) <= _amount(full_limit):
        return full_request, full_limit
    if request and limit:
        raise UsageError(f"the {name} request {request} is above the limit {limit}", f"raise {name}-limit")
    chosen = full_request if request else full_limit
    return chosen, chosen
