"""Run the benchmarks in scripts/benchmarks. The exit code is 1 if any of them misses its budget.

To add one, create a module there with a docstring and ``run(rounds: int) -> bool``. It prints its figures and returns
whether they are within budget. Modules whose names start with an underscore are helpers.
"""

import argparse
import sys
from importlib import import_module
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parent


def main() -> int:
    names = sorted(path.stem for path in (SCRIPTS / "benchmarks").glob("[!_]*.py"))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(names)} (default: all)")
    parser.add_argument("--rounds", type=int, default=21, help="repetitions of short measurements (default: 21)")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(names)):
        parser.error(f"unknown benchmark {', '.join(unknown)}: use {', '.join(names)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    sys.path[:0] = [str(SCRIPTS.parent), str(SCRIPTS)]
    results = []
    for name in options.names or names:
        benchmark = import_module(f"benchmarks.{name}")
        print(f"\n{name}: {str(benchmark.__doc__).splitlines()[0]}", flush=True)
        results.append(benchmark.run(options.rounds))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
