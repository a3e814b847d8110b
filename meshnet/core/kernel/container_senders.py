"""Look up the containers that ``Host`` specs name, as the bridges and MAC addresses that their packets come from.

A source address wouldn't identify a container, because any process can forge an IPv6 source. ``engines.py`` believes an
engine's pids and networks only where the kernel confirms them. ``meshnet watch`` asks again when a bridge's ports
change, and the store keeps the last answer for when an engine is silent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.core.kernel.engines import read_engines
from meshnet.core.model.observed.containers import (
    BRIDGE,
    Container,
    ContainerLink,
    Engine,
    NamedSender,
    named,
    network_owner,
)

TIMEOUT_SECONDS = 10.0
"""For each engine. The namespace is locked meanwhile."""


def look_up_senders(names: Iterable[str]) -> tuple[NamedSender, ...]:
    engines = read_engines(TIMEOUT_SECONDS)
    return tuple(sender_of(name, engines) for name in names)


def sender_of(name: str, engines: tuple[Engine, ...]) -> NamedSender:
    running = [container for container in named(engines, name) if container.is_running]
    owners = [network_owner(engines, container) for container in running]
    links = {
        ContainerLink(owner.engine, network.bridge, network.mac, network.addresses)
        for owner in owners
        for network in owner.networks
        if network.mac and BRIDGE.fullmatch(network.bridge)
    }
    silent = {engine.name: str(engine) for engine in engines if engine.state != "ready"}
    hidden = {owner.engine: f"{owner.engine}'s processes are not visible here" for owner in owners if not owner.pid}
    problems = [
        problem for container, owner in zip(running, owners, strict=True) for problem in _problems(container, owner)
    ]
    if not running:
        reasons = [str(engine) for engine in engines if engine.state not in ("ready", "not-installed")]
        if all(engine.state == "not-installed" for engine in engines):
            reasons = ["neither docker nor podman is installed"]
        problems.append(_absence(name, reasons, exists=bool(named(engines, name))))
    return NamedSender(
        name,
        tuple(sorted(links, key=lambda link: (link.bridge, link.mac))),
        unanswered=tuple((silent | hidden).items()),
        problems=tuple(problems),
        can_forge=any(container.can_forge for container in running),
        is_worth_retrying=any(engine.state == "failed" for engine in engines),
    )


def _absence(name: str, reasons: list[str], *, exists: bool) -> str:
    if exists:
        state = "is not running"
    elif reasons:
        state = "is not found"
    else:
        state = "does not exist"
    because = f" ({', and '.join(reasons)})" if reasons and not exists else ""
    text = f"the container {name} {state}{because}, so no rule selects it until it runs and watch or apply sees it"
    return text if exists else f"{text}. For Incus or LXC, select its bridge with --from-interface or from.interfaces"


def _problems(container: Container, owner: Container) -> Iterator[str]:
    subject = f"the container {container.name}"
    if owner.mode == "host":
        yield (
            f"{subject} uses the host's network, so from.containers doesn't select it. "
            "Use from.users, or give it a cgroup parent and use from.cgroups"
        )
    elif not owner.pid:
        yield f"the processes of {subject} are not visible here, so no rule selects it. Run meshnet with `--pid host`"
    elif container.is_swarm_task:
        yield f"{subject} belongs to Swarm, which meshnet doesn't support"
    else:
        if owner.id != container.id:
            yield f"{subject} shares the network of {owner.name}, so its rules apply to both"
        for network in owner.networks:
            if not (network.mac and BRIDGE.fullmatch(network.bridge)):
                yield (
                    f"no bridge in this namespace was found for the network {network.network} of {subject}, so no rule "
                    f"selects that traffic. Apply a spec inside the container, with --container {container.name}"
                )
