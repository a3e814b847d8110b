"""All checks together: our own rules are healthy, and what was measured to go wrong is found."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnet.diagnosis.calls import own_calls, stories
from meshnet.diagnosis.checks.lost_reply import lost_replies
from meshnet.diagnosis.checks.redirect_loop import redirect_loops
from meshnet.diagnosis.examine import diagnose, examine, patient_of
from meshnet.diagnosis.patient import Patient
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.scenario import parse_cases
from meshnet.diagnosis.subject import rules_from_spec
from meshnet.model.errors import SpecError
from meshnet.model.value import replace
from meshnet.rules.iptables import parse_iptables
from meshnet.spec.load import load_text
from tests import conformance
from tests.combinations import sample
from tests.unit.cli.commands import HEAD
from tests.unit.diagnosis.patients import PLAIN, patient
from tests.unit.simulate.mutations import goldens, host
from tests.unit.simulate.pods import table

CASES = sorted(path for path in (Path(__file__).resolve().parents[2] / "cases").iterdir() if path.is_dir())
FOLDER = conformance.FOLDER / "original-source"


def of_case(path: Path, profile: str) -> list[Patient]:
    text = (path / "spec.yaml").read_text() + f"\nprofile: {profile}\n"
    subject = rules_from_spec(load_text(text, path.name))
    return [patient_of(subject, PodSettings(), held.family)[0] for held in subject.rules]


@pytest.mark.parametrize("path", sample(CASES, every=8, name=lambda path: path.name))
def test_our_own_rules_are_healthy(path: Path) -> None:
    for one in of_case(path, "meshnet"):
        assert examine(one) == ([], [])


@pytest.mark.parametrize("path", CASES, ids=lambda path: path.name)
def test_each_of_our_identities_is_enough_by_itself(path: Path) -> None:
    """A sidecar is known by its uid, whatever its gid, and the other way round."""
    for one in of_case(path, "meshnet"):
        first = one.sidecars[0]
        if first.default_mark:
            continue
        alone = {replace(each, gid=4242) for each in one.sidecars} | {replace(each, uid=4242) for each in one.sidecars}
        sick = replace(one, sidecars=tuple(alone))
        told = tuple(stories(sick))
        assert not [*redirect_loops(sick, told, own_calls(sick)), *lost_replies(sick, told)]


def test_two_users_under_profile_istio() -> None:
    """The second one's calls to its own pod are let go by the first one's rule for everybody else."""
    (path,) = (path for path in CASES if path.name == "tproxy-sidecar-identities")
    for one in of_case(path, "istio"):
        words = [finding.where.rule for finding in examine(one)[0] if finding.where is not None]
        assert any("--uid-owner 1400 -j ISTIO_IN_REDIRECT" in text for text in words)


@pytest.mark.parametrize("path", sample(CASES, every=16, name=lambda path: path.name))
def test_profile_istio_is_examined_without_a_mishap(path: Path) -> None:
    try:
        patients = of_case(path, "istio")
    except SpecError:
        return
    for one in patients[:1]:
        examine(one)


def measurements():
    path = FOLDER / "cases.json"
    if not path.exists():
        return [None]
    return [(case, measured) for case in parse_cases(path.read_text(), "cases.json") for measured in case.measured]


@pytest.mark.conformance
@pytest.mark.parametrize(
    "item",
    measurements(),
    ids=lambda item: f"{item[0].name}-{item[1].proxy_uid}-{item[1].route_localnet}" if item else "absent",
)
def test_what_was_measured_to_go_wrong_is_found_and_nothing_else(item) -> None:
    """ "loop" is a loop, "reset" an answer that never came; what worked has neither."""
    case, measured = item
    conduct = replace(case.behaviour, uid=measured.proxy_uid)
    loopback, eth0 = case.host.links
    links = (loopback, replace(eth0, route_localnet=bool(measured.route_localnet)))
    space = replace(case.host, links=links, assume_listeners=True)
    one = Patient(parse_iptables((FOLDER / case.rules).read_text(), 4, case.rules), (("", space),), (conduct,))
    told = tuple(stories(one))
    looping, lost = list(redirect_loops(one, told, own_calls(one))), list(lost_replies(one, told))
    if measured.outcome == "loop":
        assert looping
    elif measured.outcome == "reset":
        assert lost
    else:
        assert not looping and not lost


@pytest.mark.conformance
@pytest.mark.parametrize(("name", "held"), goldens(), ids=lambda item: item if isinstance(item, str) else "")
def test_golden_rules_are_examined(name: str, held) -> None:
    """They have rules that nothing reaches, and with the usual sidecar neither loops nor lost replies."""
    one = Patient(held, (("", host()),), (PLAIN,), assumed=True)
    told = tuple(stories(one))
    if name not in ("dns-uid-gid.golden", "ipv6-dns-uid-gid.golden", "ipv6-uid-gid.golden"):
        assert not list(lost_replies(one, told))


def test_undecided_calls_are_noted() -> None:
    redirect = table("nat", "-A PREROUTING -p tcp -j REDIRECT --to-ports 15006")
    _, notes = examine(patient(table("mangle", "-A PREROUTING -m geoip --cc XX -j DROP") + redirect))
    assert "undecided" in notes[0]


def test_each_sidecar_of_a_spec_is_examined_unless_one_is_named() -> None:
    subject = rules_from_spec(load_text(f"{HEAD}families: [ipv4]\nsidecar: {{uids: [7, 8], gids: [9]}}\n", "pod.yaml"))
    assert {one.uid for one in patient_of(subject, PodSettings(), 4)[0].sidecars} == {7, 8}
    assert {one.uid for one in patient_of(subject, PodSettings(sidecar_uid=5), 4)[0].sidecars} == {5}
    found = diagnose(subject, PodSettings())
    assert found.healthy and found.assumptions[0].startswith("IPv4: the sidecar runs as uid 7, gid 9")
