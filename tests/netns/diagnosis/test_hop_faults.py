"""Doctor on a host with containers, a LAN and a tunnel, with one fault on either side of the hop or with none."""

import pytest

import meshnet
from tests.netns.diagnosis.faults.hops.site import TUNNEL_TABLE, UNWANTED, WANTED
from tests.netns.diagnosis.faults.hops.trials import ROUTERS, ask, check_fix, run_trial, working_site
from tests.netns.diagnosis.faults.routers.config import Probe, Rule
from tests.netns.diagnosis.faults.routers.trials import Trial
from tests.seed import SEED

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.needs("conntrack")]
DRAWS_FOR_EACH = 34


@pytest.mark.parametrize(
    "router", [pytest.param(name, marks=() if name == "nftables6" else pytest.mark.long) for name in ROUTERS]
)
def test_every_statement_about_a_working_host_is_true(router):
    with working_site(router) as site:
        seen = site.connect((*WANTED, *UNWANTED))
        plain = meshnet.doctor(netns=site.netns)
        assert plain.healthy, plain.text()
        for probe in (*WANTED, *UNWANTED):
            diagnosis = ask(site, probe)
            (path,) = diagnosis.checked
            # Doctor can't know what the tunnel's other end does with a private source address.
            address = seen[probe].split()[1] if probe in seen and probe.client not in ("nas", "lan0") else None
            real = ("works", address, True) if probe in seen else ("fails", None, False)
            assert (path.result, path.app_sees or path.server_sees, diagnosis.healthy) == real, diagnosis.text()


def test_a_container_s_fault_is_found_without_a_question_and_in_a_snapshot(tmp_path):
    with working_site("nft4") as site:
        state = site.healthy()
        state.hosts["app"].routing.clear()
        site.load(state)
        live = meshnet.doctor(netns=site.netns, save=tmp_path / "host.json")
        assert meshnet.doctor(tmp_path / "host.json").findings == live.findings
        (finding,) = live.with_severity("error", "warning")
        assert "no route back" in finding.summary and not site.connect([Probe("visitor", "wan0", 8080)])
        site.run_fix(finding.commands)
        assert len(site.connect(WANTED)) == len(WANTED)


def test_no_fix_changes_the_server():
    faults = [
        ("filter FORWARD oif=wg0 proto=udp drop", Probe("nas", "web", 53, "udp"), True),
        ("filter OUTPUT dst={office} proto=udp drop", Probe("lan0", "nas", 53, "udp"), True),
        ("filter FORWARD oif=lan0 proto=tcp drop", Probe("worker", "lan0", 22), True),
        ("mangle PREROUTING src={nas} proto=tcp port=80 drop", Probe("nas", "web", 80), False),
        ("", Probe("nas", "web", 80), False),
    ]
    with working_site("nft4") as site:
        for rule, probe, needs_fix in faults:
            state = site.healthy()
            router = state.hosts["router"]
            if rule:
                router.rules.insert(0, Rule.parse(rule.format(**site.names)))
            else:
                router.routing[-1] = f"unreachable default table {TUNNEL_TABLE}"
            site.load(state)
            assert not site.connect([probe])
            diagnosis = ask(site, probe)
            (cause,) = diagnosis.with_severity("error")
            assert cause.commands or not needs_fix, diagnosis.text()
            trial = Trial(rule, rule, diagnosis.text())
            check_fix(site, trial, cause.commands, probe if cause.commands else None)
            assert not (trial.opened or trial.uncured), str(trial)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_random_faults():
    trials = []
    for router in ROUTERS:
        with working_site(router) as site:
            trials += [run_trial(site, f"{SEED} {router}-{number}") for number in range(DRAWS_FOR_EACH)]
    assert [str(trial) for trial in trials if trial.opened or trial.uncured or trial.wrong_cells] == []
    missed = [str(trial) for trial in trials if not trial.is_named]
    assert len(missed) <= 0.1 * len(trials), "\n".join(missed)
