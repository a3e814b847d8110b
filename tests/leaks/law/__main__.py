"""Check that a restriction never opens anything, with random specs and the real proxy. Needs root."""

import argparse
import math
import os
import sys
from collections import Counter
from pathlib import Path

from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.law.rounds import ATTEMPTS, CHECKS, draw, play
from tests.leaks.law.site import additions_of
from tests.leaks.law.stored import dump_round
from tests.leaks.programs import working_iptables
from tests.leaks.report import FAULT, LEAK, LOSS
from tests.netns.rigging.sites import BACKENDS
from tests.prerequisites import available
from tests.seed import SEED

SHOWN_FINDINGS = 3


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make test-leaks LAW=", description=__doc__)
    parser.add_argument("--seed", type=int, default=SEED, help="default: MESHNET_TEST_SEED, or 1")
    parser.add_argument("--count", type=int, default=10_000, help="attempts, in total (default: 10000)")
    parser.add_argument(
        "--backend", choices=(*BACKENDS, "libiptc"), action="append", help="default: all that work here"
    )
    parser.add_argument("--checkout", type=Path, default=THIS_CHECKOUT, help="test the meshnet in this folder")
    parser.add_argument("--replay", type=int, metavar="ROUND", help="play one round, and print its specs and output")
    parser.add_argument("--save", type=Path, metavar="FILE", help="with --replay, store the round as a regression")
    parser.add_argument("--patience", type=float, default=10, help="seconds until an attempt is lost (default: 10)")
    options = parser.parse_args()
    options.checkout = options.checkout.resolve()
    if min(options.count, options.patience) <= 0:
        parser.error("--count and --patience must be positive")
    if not (options.checkout / "meshnet/cli/commands/up.py").exists():
        parser.error(f"{options.checkout} is not a checkout of meshnet 0.4.0 or later")
    if options.replay is not None and len(options.backend or ()) != 1:
        parser.error("--replay needs exactly one --backend")
    if os.geteuid():
        parser.error("run it as root, because it creates network namespaces")
    return options


def working_backends():
    iptables = working_iptables()
    return ["nftables", *iptables] + ["libiptc"] * ("iptables-legacy" in iptables and available("python-iptables"))


def replay(options):
    round_ = draw(options.seed, options.backend[0], options.replay, additions_of(options.checkout))
    print(round_, flush=True)
    if options.save:
        options.save.write_text(dump_round(round_))
    result = play(round_, options.patience, options.checkout)
    print("", result.output, *map(": ".join, result.findings), f"{len(result.findings)} findings", sep="\n")
    return int(bool(result.findings))


def play_all(options):
    backends, checks, verdicts = options.backend or working_backends(), Counter(), Counter()
    for index in range(math.ceil(options.count / ATTEMPTS)):
        number, backend = index // len(backends), backends[index % len(backends)]
        result = play(
            draw(options.seed, backend, number, additions_of(options.checkout)), options.patience, options.checkout
        )
        checks += result.checks
        verdicts.update(verdict for verdict, _ in result.findings)
        label = f"--seed {options.seed} --backend {backend} --replay {number}"
        lines = [f"{label:50} {len(result.findings):3} findings", *map(": ".join, result.findings[:SHOWN_FINDINGS])]
        print("\n    ".join(lines), flush=True)
    attempts, gaps = checks.pop("attempts", 0), [f"never checked: {check}" for check in CHECKS if not checks[check]]
    print("", *(f"{count:9} {check}" for check, count in sorted(checks.items())), *gaps, sep="\n")
    print(f"{attempts} attempts: {verdicts[LEAK]} leaks, {verdicts[LOSS]} losses, {verdicts[FAULT]} faults")
    return int(bool(verdicts or gaps))


if __name__ == "__main__":
    arguments = parse_arguments()
    sys.exit(play_all(arguments) if arguments.replay is None else replay(arguments))
