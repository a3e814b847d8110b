"""Play events against one command. A round is a process with its own mounts and pids, so it leaves nothing behind."""

import asyncio
import contextlib
import json
import re
import sys
import time
from random import Random
from typing import NamedTuple

from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.report import FAULT, LOSS, warns_of_lost_udp
from tests.leaks.sandboxes import open_sandbox
from tests.leaks.service.clients import CONNECTION, STREAM
from tests.leaks.service.commands import DISK, FOLDER, Command
from tests.leaks.service.events import EVENTS
from tests.leaks.service.judge import Judge, Stuck
from tests.leaks.service.site import Site
from tests.leaks.service.world import CONTAINER, RESOLVER, WAN
from tests.netns.rigging.neighbours import VALID_MARK, Neighbour
from tests.netns.rigging.shell import sh
from tests.running import output_of

PRIVATE_FILES = f"""mount -t tmpfs -o mode=755 none /run
mkdir {FOLDER} {DISK}
mount -t tmpfs -o mode=755,size=8m none {DISK}
echo nameserver {RESOLVER[4]} >/run/resolv.conf
echo hosts: dns >/run/nsswitch.conf
for name in resolv.conf nsswitch.conf; do mount --bind /run/$name /etc/$name; done
"$@"
"""
UNSHARE = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", PRIVATE_FILES, "sh")


class Round(NamedTuple):
    command: str
    backend: str
    seed: int
    events: list
    patience: float
    checkout: str = str(THIS_CHECKOUT)
    is_verbose: bool = False
    neighbour: str = "none"


class Result(NamedTuple):
    findings: list
    events: int
    attempts: int
    slowest_report: float
    resources: str
    output: str
    needed_nftables: bool = False


def play(round_):
    """Play a round. If it loses UDP as meshnet has warned, follow the advice and play it again."""
    result = _play_apart(round_)
    has_only_lost_udp = result.findings and all(map(_is_lost_udp, result.findings))
    if has_only_lost_udp and round_.backend != "nftables" and warns_of_lost_udp(result.output):
        return _play_apart(round_._replace(backend="nftables"))._replace(needed_nftables=True)
    return result


def _is_lost_udp(finding):
    return finding.startswith(f"{LOSS}:") and STREAM not in finding and CONNECTION not in finding


def _play_apart(round_):
    argv, seconds = [*UNSHARE, sys.executable, "-m", __name__], round_.patience * (len(round_.events) + 10)
    return Result(
        *json.loads(output_of(argv, input=json.dumps(round_), cwd=THIS_CHECKOUT, timeout=seconds, stderr=None))
    )


def _neighbour(round_):
    """The uplink stands for a VPN's tunnel."""
    iptables = "iptables-nft" if round_.backend == "nftables" else round_.backend
    if round_.neighbour == "docker":
        return Neighbour("docker", "docker0", CONTAINER, iptables)
    return Neighbour(round_.neighbour, "wan0", (*WAN.values(),), iptables)


async def _play(round_):
    with contextlib.ExitStack() as stack:
        site = await asyncio.to_thread(Site, stack, _neighbour(round_))  # pyroute2 runs an event loop of its own
        await site.start()
        if round_.command == "sidecar":  # as apply advises for tproxy
            sh(site.router, VALID_MARK.format(0))
        command = Command(stack, site.router, round_.command, round_.backend, round_.checkout)
        await command.prepare()
        command.start()
        judge = Judge(site, command, Random(f"{round_.seed} {round_.command}"), round_.patience)
        try:
            await judge.await_healthy(is_starting=True)
            if round_.command == "run":
                site.client = stack.enter_context(open_sandbox(command.processes[0].pid))
                site.is_sandboxed = True
            async with asyncio.TaskGroup() as group:
                pauses = Random(round_.seed)
                tasks = [group.create_task(one.run(pauses, round_.patience, judge.report)) for one in judge.clients]
                await _disturb(judge, round_)
                for task in tasks:
                    task.cancel()
        except* Stuck as errors:
            judge.report(*errors.exceptions[0].args)
            print(f"{round_.command} stops early: {judge.findings[-1]}", file=sys.stderr)
        judge.event = "end"
        if crash := re.search("(Traceback|internal error).{0,2000}", command.output, re.DOTALL):
            judge.report(FAULT, crash[0])
        attempts, resources = sum(one.attempts for one in judge.clients), judge.check_resources()
        return Result(judge.findings, len(judge.samples), attempts, judge.slowest_report, resources, command.output)


async def _disturb(judge, round_):
    await judge.end_event()
    for number, name in enumerate(round_.events, 1):
        judge.event, started, known = f"event {number}, {name}", time.monotonic(), len(judge.findings)
        judge.command.output += f"--- {judge.event}\n"
        await EVENTS[name][0](judge)
        await judge.end_event()
        judge.samples.append(judge.command.resources())
        if round_.is_verbose:
            line = f"{round_.command}: {judge.event}: {time.monotonic() - started:.1f} s"
            print("\n    ".join([line, *judge.findings[known:]]), file=sys.stderr)
    if round_.command != "run" and await judge.health_metrics() != {"1"}:
        judge.report(FAULT, "the metrics don't show health")


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_play(Round(*json.load(sys.stdin))))))
