"""Make a harmful change, and check doctor's cause, its fixes and its tables."""

import contextlib
import random
import re
from dataclasses import dataclass, field
from itertools import product

import meshnet
from meshnet.core.model.hostname import join_host_port
from tests.netns.diagnosis.faults.routers.changes import make_change
from tests.netns.diagnosis.faults.routers.config import UNWANTED, WANTED, Probe, healthy_config
from tests.netns.diagnosis.faults.routers.site import SPARE, RouterSite

ROUTERS = {f"{backend}{family}": (family, backend) for backend in ("nftables", "nft", "legacy") for family in (4, 6)}
SENDERS = {  # a client, the router's address for it, and a server beyond the router
    "lan0 neighbours": ("laptop", "lan", "elsewhere"),
    "wan0 neighbours": ("neighbour0", "public", "elsewhere"),
    "wan1 neighbours": ("neighbour1", "second", "elsewhere"),
    "distant clients": ("stranger", "public", "laptop"),
    "local users": ("public", "public", "elsewhere"),
}
TRAFFIC = dict(zip(("tcp", "udp", "dns"), SPARE, strict=True))


@dataclass
class Trial:
    name: str
    change: str
    answer: str = ""
    is_named: bool = False
    fixes: int = 0
    cells: int = 0
    unknown_cells: int = 0
    lost_beyond: int = 0  # cells whose traffic the router sends to a host or port that doesn't exist
    opened: list = field(default_factory=list)
    uncured: list = field(default_factory=list)
    wrong_cells: list = field(default_factory=list)

    @property
    def mistakes(self):
        return ["the change isn't named"] * (not self.is_named) + self.opened + self.uncured + self.wrong_cells

    def __str__(self):
        return "\n    ".join((f"{self.name}: {self.change}", *self.mistakes, *self.answer.splitlines()))


def _cells(site, traffic_map):
    """Yield a probe for each cell, the cell's result, and for a listener its host and the address that it sees."""
    places = {address: name for name, address in site.names.items()}
    for entry in (one for one in traffic_map.entries if one.family == site.family):
        (client, router, server), (transport, port) = SENDERS[entry.sender], TRAFFIC[entry.traffic]
        yield Probe(client, router if entry.target == "this host" else server, port, transport), entry.result, None
    for listener in (one for one in traffic_map.listeners if one.family == site.family):
        for cell in listener.clients:
            client, router, _ = SENDERS[cell.sender]
            server = (
                places.get(cell.at, router) if listener.address == "*" else places.get(listener.address.strip("[]"))
            )
            if server:
                probe = Probe(client, server, listener.port, listener.transport)
                host = "nas" if listener.name.startswith("to ") else "router"
                yield probe, cell.result, f"{host} {cell.sees or site.names[client]}"


def _check_tables(site, trial, config, traffic_map):
    cells = list(_cells(site, traffic_map))
    to_listeners = site.connect({probe for probe, _, address in cells if address})
    with contextlib.ExitStack() as stack:  # the first table assumes a server
        for place, (transport, port) in product(("lan", "public", "second", "laptop"), SPARE):
            site.serve(stack, place, transport, port)
        to_any = site.connect({probe for probe, _, address in cells if not address})
    trial.cells = len(cells)
    for probe, result, address in cells:
        seen = (to_listeners if address else to_any).get(probe)
        if seen and address and seen.split()[0] != address.split()[0]:
            seen = None  # another row's server answered
        if result == "unknown":
            trial.unknown_cells += 1
        elif result == "direct" and not seen and config.leads_nowhere:
            trial.lost_beyond += 1
        elif (result == "direct") != bool(seen) or (seen and address and seen != address):
            trial.wrong_cells.append(
                f"the table says {result} ({address}) for {tuple(probe)}, but the server saw {seen}"
            )


def _check_fix(site, trial, config, diagnosis, asked=None):
    if not (commands := [command for finding in diagnosis for command in finding.commands]):
        return
    by_fault = site.connect(UNWANTED)
    site.run_fix(commands)
    working = site.connect((*UNWANTED, *WANTED))
    trial.fixes += 1
    trial.opened += [f"{commands} lets in {one}" for one in UNWANTED if one in working and one not in by_fault]
    trial.uncured += [f"{commands} doesn't cure it"] if asked and asked not in working else []
    site.load(config)


def _break(site, rng):
    for _ in range(100):
        config = healthy_config(site.family)
        change, pattern = make_change(config, rng)
        site.load(config)
        working = site.connect(WANTED)
        if broken := [probe for probe in WANTED if probe not in working]:
            return config, change, pattern, rng.choice(broken)
    raise AssertionError("no change did any harm")


def _run_trial(site, name, rng, keep):
    config, change, pattern, probe = _break(site, rng)
    watched = meshnet.doctor(
        netns=site.netns,
        source=site.names[probe.client],
        to=join_host_port(site.names[probe.server], probe.port),
        udp=probe.transport == "udp",
        watch=1,
        on_watching=lambda: site.connect([probe]),
        save=keep and keep / f"{name}.json",
    )
    # The timeline lists the rules that matched, whether or not they are to blame, so only the cause counts.
    cause = next((str(one) for one in watched.with_severity("error") if not one.is_timeline), "")
    trial = Trial(name, change, watched.text(), bool(re.search(pattern, cause)))
    plain = meshnet.doctor(netns=site.netns)
    _check_tables(site, trial, config, plain.map)
    _check_fix(site, trial, config, watched, probe)
    _check_fix(site, trial, config, plain)
    return trial


def run_trials(router, seed, numbers, keep=None):
    with contextlib.ExitStack() as stack:
        site = RouterSite(stack, *ROUTERS[router])
        site.start(healthy_config(site.family))
        for number in numbers:
            site.run("conntrack -F")
            yield _run_trial(site, f"{router}-{number}", random.Random(f"{seed} {router}-{number}"), keep)
