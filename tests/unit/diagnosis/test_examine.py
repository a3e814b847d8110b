"""Run all checks together: meshnet's rules are healthy, and the measured failures are detected."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnet.diagnosis.checks.lost_reply import check_lost_replies
from meshnet.diagnosis.checks.redirect_loop import check_redirect_loops
from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.examine import build_context, diagnose, examine
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.samples import simulate_connections, simulate_sidecar_packets
from meshnet.diagnosis.scenario import parse_cases
from meshnet.diagnosis.subject import rules_from_spec
from meshnet.model.errors import SpecError
from meshnet.model.value import replace
from meshnet.rules.iptables.parse import parse_iptables
from meshnet.spec.load import load_text
from tests import conformance
from tests.combinations import sample
from tests.unit.cli.commands import HEAD
from tests.unit.diagnosis.contexts import PLAIN_SIDECAR, context
from tests.unit.simulate.mutations import goldens, host
from tests.unit.simulate.pods import table

CASES = sorted(path for path in (Path(__file__).resolve().parents[2] / "cases").iterdir() if path.is_dir())
FOLDER = conformance.FOLDER / "original-source"


def case_contexts(path: Path, profile: str) -> list[CheckContext]:
    text = (path / "spec.yaml").read_text() + f"\nprofile: {profile}\n"
    subject = rules_from_spec(load_text(text, path.name))
    return [build_context(subject, PodSettings(), rules.family)[0] for rules in subject.rules]


@pytest.mark.parametrize("path", sample(CASES, every=8, name=lambda path: path.name))
def test_meshnet_rules_are_healthy(path: Path) -> None:
    for check_context in case_contexts(path, "meshnet"):
        assert examine(check_context) == ([], [])


@pytest.mark.parametrize("path", CASES, ids=lambda path: path.name)
def test_uid_or_gid_alone_exempts_sidecar(path: Path) -> None:
    """The sidecar's uid is exempt regardless of its gid, and vice versa."""
    for check_context in case_contexts(path, "meshnet"):
        first = check_context.sidecars[0]
        if first.default_mark:
            continue
        alone = {replace(sidecar, gid=4242) for sidecar in check_context.sidecars} | {
            replace(sidecar, uid=4242) for sidecar in check_context.sidecars
        }
        modified = replace(check_context, sidecars=tuple(alone))
        connections = tuple(simulate_connections(modified))
        assert not [
            *check_redirect_loops(modified, connections, simulate_sidecar_packets(modified)),
            *check_lost_replies(modified, connections),
        ]


def test_second_uid_is_shadowed_in_istio_profile() -> None:
    """The first uid's ``! --uid-owner`` rule already returns the second uid's connections to the pod."""
    (path,) = (path for path in CASES if path.name == "tproxy-sidecar-identities")
    for check_context in case_contexts(path, "istio"):
        rule_texts = [finding.culprit.rule for finding in examine(check_context)[0] if finding.culprit is not None]
        assert any("--uid-owner 1400 -j ISTIO_IN_REDIRECT" in text for text in rule_texts)


@pytest.mark.parametrize("path", sample(CASES, every=16, name=lambda path: path.name))
def test_istio_profile_does_not_crash_checks(path: Path) -> None:
    try:
        contexts = case_contexts(path, "istio")
    except SpecError:
        return
    for check_context in contexts[:1]:
        examine(check_context)


def measurements():
    path = FOLDER / "cases.json"
    if not path.exists():
        return [None]
    return [(case, measured) for case in parse_cases(path.read_text(), "cases.json") for measured in case.measured]


@pytest.mark.conformance
@pytest.mark.parametrize(
    "param",
    measurements(),
    ids=lambda param: f"{param[0].name}-{param[1].proxy_uid}-{param[1].route_localnet}" if param else "absent",
)
def test_findings_match_measurements(param) -> None:
    """A measured "loop" is reported as a loop and a "reset" as a lost reply. Working cases have no findings."""
    case, measured = param
    behaviour = replace(case.sidecar, uid=measured.proxy_uid)
    loopback, eth0 = case.network.links
    links = (loopback, replace(eth0, route_localnet=bool(measured.route_localnet)))
    network = replace(case.network, links=links, assume_listeners=True)
    check_context = CheckContext(
        parse_iptables((FOLDER / case.rules).read_text(), 4, case.rules), (("", network),), (behaviour,)
    )
    connections = tuple(simulate_connections(check_context))
    looping, lost = (
        list(check_redirect_loops(check_context, connections, simulate_sidecar_packets(check_context))),
        list(check_lost_replies(check_context, connections)),
    )
    if measured.outcome == "loop":
        assert looping
    elif measured.outcome == "reset":
        assert lost
    else:
        assert not looping and not lost


@pytest.mark.conformance
@pytest.mark.parametrize(("name", "rules"), goldens(), ids=lambda param: param if isinstance(param, str) else "")
def test_golden_rules_are_examined(name: str, rules) -> None:
    """Istio's golden rule sets lose no replies with the default sidecar."""
    check_context = CheckContext(rules, (("", host()),), (PLAIN_SIDECAR,), has_made_up_addresses=True)
    connections = tuple(simulate_connections(check_context))
    if name not in ("dns-uid-gid.golden", "ipv6-dns-uid-gid.golden", "ipv6-uid-gid.golden"):
        assert not list(check_lost_replies(check_context, connections))


def test_undecided_connections_are_noted() -> None:
    redirect = table("nat", "-A PREROUTING -p tcp -j REDIRECT --to-ports 15006")
    _, notes = examine(context(table("mangle", "-A PREROUTING -m geoip --cc XX -j DROP") + redirect))
    assert "undecided" in notes[0]


def test_every_sidecar_uid_is_checked_unless_one_is_selected() -> None:
    subject = rules_from_spec(load_text(f"{HEAD}families: [ipv4]\nsidecar: {{uids: [7, 8], gids: [9]}}\n", "pod.yaml"))
    assert {sidecar.uid for sidecar in build_context(subject, PodSettings(), 4)[0].sidecars} == {7, 8}
    assert {sidecar.uid for sidecar in build_context(subject, PodSettings(sidecar_uid=5), 4)[0].sidecars} == {5}
    diagnosis = diagnose(subject, PodSettings())
    assert diagnosis.healthy and diagnosis.assumptions[0].startswith("IPv4: the sidecar runs as uid 7, gid 9")
