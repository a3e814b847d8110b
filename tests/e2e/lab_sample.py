"""Like `meshnet lab run`, but with one run for each variant. The scenarios take turns with backends and families."""

import sys
from dataclasses import replace
from unittest import mock

from meshnet.cli.main import run_command_line
from meshnet.lab.loading import catalog
from tests.seed import SEED


def sampled_scenarios():
    return tuple(_narrow(scenario, turn) for turn, scenario in enumerate(catalog.all_scenarios(), SEED))


def _narrow(scenario, turn):
    variants = []
    for variant in scenario.variants:
        backend = variant.backends[turn % len(variant.backends)]
        family = variant.families[turn % len(variant.families)]
        variants.append(replace(variant, backends=(backend,), families=(family,)))
    return replace(scenario, variants=tuple(variants))


if __name__ == "__main__":
    with mock.patch.object(catalog, "all_scenarios", return_value=sampled_scenarios()):
        sys.exit(run_command_line(["lab", "run", *sys.argv[1:]]))
