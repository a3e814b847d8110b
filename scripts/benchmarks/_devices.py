"""A router's policy of 100 rules for 250 devices on five VLANs, against the policy of its last rule alone.

The client is none of the devices, so its connections pass every rule before meshnet's proxy relays them through SOCKS.
Both routers run at once and take turns, with one connection at a time. All processes share one CPU.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import tempfile
from pathlib import Path

from benchmarks import _upstream
from benchmarks._load import ECHO_PORT, SINK_PORT, build_load_generator, pin_client, run_load
from benchmarks._router import BACKENDS, build_router, run_meshnet

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.facts import Facts
from meshnet.core.render.plan import render
from meshnet.host.user_files import parse_spec
from meshnet.lab.testbed.network import Network

DEVICES = 250
DEVICE_RULES = 95
VLANS = ("vlan20", "vlan30", "vlan40", "vlan50", "lan0")
MAX_APPLY_SECONDS = 3.0
MIN_RATE = 0.9
TURN_SECONDS = 0.1
TURNS_PER_ROUND = 15
PROXIED = {"action": "proxy", "via": "out"}


def device_rule(index: int) -> dict[str, object]:
    """Return a rule for two or three devices. The rules take turns with MAC and IP addresses, and with five effects."""
    numbers = range(index, DEVICES, DEVICE_RULES)
    by_mac = {"macs": [f"02:00:00:00:01:{number:02x}" for number in numbers]}
    by_address = {"cidrs": [f"10.50.{number % len(VLANS)}.{number + 2}" for number in numbers]}
    effects: list[dict[str, object]] = [
        {"action": "direct"},
        {"to": {"domains": [f"*.blocked{index}.example"]}, "action": "reject"},
        {"to": {"ports": [25, 2000 + index]}, "action": "reject"},
        {"action": "proxy"},
        {"to": {"cidrs": [f"100.100.{index}.0/24"]}, "action": "direct"},
    ]
    return {"from": by_mac if index % 2 else by_address, **effects[index % len(effects)]}


def policy(rule_count: int) -> str:
    """Return a spec with the last rules of the whole policy."""
    rules = [*map(device_rule, range(DEVICE_RULES)), *({"from": {"interfaces": [vlan]}, **PROXIED} for vlan in VLANS)]
    upstreams = {"out": {"url": f"socks5://{_upstream.SOCKS}:{_upstream.SOCKS_PORT}"}}
    return f"{_upstream.HEADER}upstreams: {json.dumps(upstreams)}\nrules: {json.dumps(rules[-rule_count:])}\n"


def report(rounds: int) -> bool:
    """Print a table, and return whether every figure is within its budget."""
    text = policy(DEVICE_RULES + len(VLANS))
    program = compile_spec(parse_spec(text, "spec"), Facts())
    is_within_budget = True
    print("| 100 rules, 250 devices | Kernel rules | apply, CPU seconds | Connection rate by name | By address |")
    print("|---|---:|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as folder:
        load_binary = build_load_generator(Path(folder))
        spec = Path(folder, "spec.yaml")
        spec.write_text(text)
        for backend in BACKENDS:
            size = sum(1 for _ in render(program, backend).rules())
            seconds = statistics.median(_apply_seconds(spec, backend) for _ in range(rounds))
            by_name, by_address = _relative_rates(load_binary, text, backend, rounds * TURNS_PER_ROUND)
            print(f"| {backend} | {size:,} | {seconds:.1f} | {by_name:.0%} | {by_address:.0%} |")
            is_within_budget &= seconds < MAX_APPLY_SECONDS and min(by_name, by_address) >= MIN_RATE
    return is_within_budget


def _apply_seconds(spec: Path, backend: str) -> float:
    with Network() as network:
        _, router, _ = build_router(network)
        return run_meshnet(router, "apply", str(spec), "--backend", backend).cpu_seconds


def _relative_rates(load_binary: str, text: str, backend: str, turns: int) -> tuple[float, float]:
    """Return the policy's share of one rule's connection rate, to a name and to an address."""
    with contextlib.ExitStack() as stack:
        cpus = os.sched_getaffinity(0)
        stack.callback(os.sched_setaffinity, 0, cpus)
        os.sched_setaffinity(0, {min(cpus)})  # the proxies and the servers inherit it
        options = ("--backend", backend, "--workers", "1")
        one, many = (
            stack.enter_context(_upstream.gateway(load_binary, "up", SINK_PORT, 1, *options, spec_text=spec))
            for spec in (policy(1), text)
        )

        def rate(site: _upstream.Site, address: str) -> float:
            """Return the rate that the median connection stands for, which other load on the machine hardly changes."""
            argv = load_binary, "connect", address, ECHO_PORT, TURN_SECONDS
            _, microseconds, *_ = run_load(site.client, *argv, prepare=pin_client)
            return 1e6 / microseconds

        by_name = [rate(many, many.address) / rate(one, one.address) for _ in range(turns)]
        by_address = [rate(many, _upstream.SERVER) / rate(one, _upstream.SERVER) for _ in range(turns)]
    return statistics.median(by_name), statistics.median(by_address)
