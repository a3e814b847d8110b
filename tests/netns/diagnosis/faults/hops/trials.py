"""Make a harmful change, and check doctor's cause and its fix."""

import contextlib
import random
import re

import meshnet
from meshnet.core.model.hostname import join_host_port
from tests.netns.diagnosis.faults.hops.changes import make_change
from tests.netns.diagnosis.faults.hops.site import UNWANTED, WANTED, HopSite
from tests.netns.diagnosis.faults.routers.trials import ROUTERS, Trial
from tests.waiting import wait_until


@contextlib.contextmanager
def working_site(router):
    with contextlib.ExitStack() as stack:
        site = HopSite(stack, *ROUTERS[router])
        site.load(site.healthy())
        wait_until(lambda: len(site.connect(WANTED)) == len(WANTED))
        yield site


def ask(site, probe, **options):
    server = join_host_port(site.names[probe.server], probe.port)
    return meshnet.doctor(
        netns=site.netns, source=site.names[probe.client], to=server, udp=probe.transport == "udp", **options
    )


def _break(site, rng):
    for _ in range(100):
        state = site.healthy()
        change, pattern = make_change(site, state, rng)
        site.load(state)
        working = site.connect((*WANTED, *UNWANTED))
        # Nothing on this host can show a fault that keeps another machine from sending.
        mute = [host for host in ("nas", "office") if state.hosts[host].routing != site.healthy().hosts[host].routing]
        if broken := [probe for probe in WANTED if probe not in working and probe.client not in mute]:
            return change, pattern, rng.choice(broken), working
    raise AssertionError("no change did any harm")


def run_trial(site, name):
    """The name is also the seed."""
    change, pattern, probe, before = _break(site, random.Random(name))
    site.connect([])
    site.run("conntrack -F")
    diagnosis = ask(site, probe, watch=1, on_watching=lambda: site.connect([probe]))
    cause = next((finding for finding in diagnosis.with_severity("error", "warning") if not finding.is_timeline), None)
    trial = Trial(name, change, diagnosis.text(), bool(re.search(pattern, str(cause), re.DOTALL)))
    trial.wrong_cells = [f"it fails, but doctor says: {path}" for path in diagnosis.checked if path.result == "works"]
    if cause and cause.commands:
        site.run_fix(cause.commands)
        after = site.connect((*WANTED, *UNWANTED))
        trial.fixes = 1
        trial.opened = [f"the fix lets in {other}" for other in UNWANTED if other in after and other not in before]
        trial.uncured = [
            f"{other} fails after the fix" for other in (probe, *before) if other in WANTED and other not in after
        ]
    return trial
