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
        site.intended = _servers(site.connect(WANTED))
        yield site


def _servers(answers):
    return {probe: text.split()[0] for probe, text in answers.items()}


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
        working = site.connect(WANTED)
        # Nothing on this host can show a fault that keeps another machine from sending.
        mute = [host for host in ("nas", "office") if state.hosts[host].routing != site.healthy().hosts[host].routing]
        if broken := [probe for probe in WANTED if probe not in working and probe.client not in mute]:
            return state, change, pattern, rng.choice(broken)
    raise AssertionError("no change did any harm")


def check_fix(site, trial, commands, asked=None):
    """Run a fix. What it cures must reach its intended server, and what worked must reach the same one as before."""
    before = _servers(site.connect((*WANTED, *UNWANTED)))
    site.run_fix(commands)
    after = _servers(site.connect((*WANTED, *UNWANTED)))
    trial.fixes += 1
    trial.opened += [f"{commands} lets in {probe}" for probe in UNWANTED if probe in after and probe not in before]
    for probe in WANTED:
        allowed = {before.get(probe), site.intended[probe]} - {None}
        is_needed = probe == asked or probe in before or probe in after
        if is_needed and after.get(probe) not in allowed:
            trial.uncured.append(f"after {commands}, {after.get(probe, 'no server')} answers {probe}")


def run_trial(site, name):
    """The name is also the seed."""
    state, change, pattern, probe = _break(site, random.Random(name))
    site.connect([])
    site.run("conntrack -F")
    diagnosis = ask(site, probe, watch=1, on_watching=lambda: site.connect([probe]))
    cause = next((finding for finding in diagnosis.with_severity("error", "warning") if not finding.is_timeline), None)
    trial = Trial(name, change, diagnosis.text(), bool(re.search(pattern, str(cause), re.DOTALL)))
    # Without a trace, a local client's request is first seen after DNAT. Doctor then says that it saw no attempt.
    is_untraced = site.backend == "legacy" and probe.client == "lan0" and diagnosis.timeline.end == "not-seen"
    paths = () if is_untraced else diagnosis.checked
    trial.wrong_cells = [f"it fails, but doctor says: {path}" for path in paths if path.result == "works"]
    if cause and cause.commands:
        check_fix(site, trial, cause.commands, probe)
        site.load(state)
    if commands := [command for finding in meshnet.doctor(netns=site.netns) for command in finding.commands]:
        check_fix(site, trial, commands)
    return trial
