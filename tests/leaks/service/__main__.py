"""Disturb each long-running command while TCP, UDP and lookups run through it. Needs root."""

import argparse
import math
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.programs import working_iptables
from tests.leaks.service.commands import COMMANDS
from tests.leaks.service.events import EVENTS, draw
from tests.leaks.service.rounds import Round, play
from tests.netns.rigging.neighbours import NEIGHBOURS
from tests.netns.rigging.sites import BACKENDS
from tests.seed import SEED

SHOWN_FINDINGS = 8


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make test-leaks SERVICE=", description=__doc__)
    parser.add_argument("--seed", type=int, default=SEED, help="default: MESHNET_TEST_SEED, or 1")
    parser.add_argument("--count", type=int, default=1000, help="events, in total (default: 1000)")
    parser.add_argument("--command", choices=COMMANDS, action="append", help="default: all, side by side")
    parser.add_argument("--backend", choices=BACKENDS, help="default: the seed shares them out among the commands")
    parser.add_argument("--neighbour", choices=NEIGHBOURS, help="default: the seed shares them out too")
    parser.add_argument("--events", choices=EVENTS, nargs="+", metavar="EVENT", help=f"play these: {', '.join(EVENTS)}")
    parser.add_argument("--checkout", type=Path, default=THIS_CHECKOUT, help="test the meshnet in this folder")
    parser.add_argument("--patience", type=float, default=30, help="seconds until a wait fails (default: 30)")
    parser.add_argument("--verbose", action="store_true", help="print each event, and meshnet's output")
    options = parser.parse_args()
    if min(options.count, options.patience) <= 0:
        parser.error("--count and --patience must be positive")
    if not (options.checkout / "meshnet/cli/commands/up.py").exists():
        parser.error(f"{options.checkout} is not a checkout of meshnet 0.5.0 or later")
    if os.geteuid():
        parser.error("run it as root, because it creates network namespaces")
    return options


def draw_rounds(options):
    commands, backends = options.command or COMMANDS, ["nftables", *working_iptables()]
    for command in commands:
        backend = options.backend or backends[(options.seed - 1 + COMMANDS.index(command)) % len(backends)]
        count = math.ceil(options.count / len(commands))
        events = options.events or draw(Random(f"events {options.seed} {command}"), command, count)
        events, checkout = [name for name in events if command in EVENTS[name][1]], str(options.checkout.resolve())
        neighbour = options.neighbour or NEIGHBOURS[(options.seed + COMMANDS.index(command)) % len(NEIGHBOURS)]
        yield Round(command, backend, options.seed, events, options.patience, checkout, options.verbose, neighbour)


def main(options):
    rounds, events, findings = list(draw_rounds(options)), 0, 0
    with ThreadPoolExecutor(len(rounds)) as pool:
        for round_, result in zip(rounds, pool.map(play, rounds), strict=True):
            if options.verbose:
                print(result.output, file=sys.stderr)
            replay = f"--seed {round_.seed} --command {round_.command} --backend {round_.backend}"
            lines = [
                f"{replay} --neighbour {round_.neighbour} --count {len(round_.events)}",
                f"{result.events} events, {result.attempts} attempts, {result.resources}",
                f"status named each fault within {result.slowest_report:.1f} s" * bool(result.slowest_report),
                "it needed nftables, as meshnet advised" * result.needed_nftables,
                *result.findings[:-1][:SHOWN_FINDINGS],
                *result.findings[-1:],
            ]
            print("\n    ".join(filter(None, lines)), flush=True)
            events, findings = events + result.events, findings + len(result.findings)
    print(f"{events} events: {findings} findings")
    return int(bool(findings))


if __name__ == "__main__":
    sys.exit(main(parse_arguments()))
