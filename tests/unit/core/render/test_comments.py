"""``compile -v`` adds comments that say why each rule is there, and changes nothing else."""

import re
import runpy
from pathlib import Path

import pytest

import meshnet
from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.facts import Facts
from meshnet.core.model.rule_id import RuleId
from meshnet.core.render.reasons import SELECTION, rule_reason

EXAMPLES = Path(__file__).resolve().parents[4] / "docs" / "examples"
POD = {"apiVersion": "meshnet/v1", "kind": "Interception"}


@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
@pytest.mark.parametrize("name", ["minimal", "udp", "front-proxy", "gateway", "one-user", "nginx"])
def test_every_rule_stands_under_a_comment(name, backend):
    spec = meshnet.load(EXAMPLES / f"{name}.yaml")
    plain, verbose = (meshnet.compile(spec, backend=backend, verbose=flag) for flag in (False, True))
    for before, after in zip(plain.steps, verbose.steps, strict=True):
        lines = after.text.splitlines()
        assert [line for line in lines if not line.lstrip().startswith("#")] == before.text.splitlines()
        is_explained = False
        for line in map(str.strip, lines):
            is_rule = line.startswith(("route ", "rule ")) or ("meshnet:" in line and "meshnet:table" not in line)
            assert is_explained or not is_rule, line
            is_explained = is_rule or line.startswith("#")


@pytest.mark.parametrize("profile", ["meshnet", "istio"])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_every_rule_of_a_pod_has_a_reason_of_its_own(profile, mode):
    fields = {
        "inbound": {"mode": mode, "originalSource": mode == "tproxy"},
        "dns": {"capture": "all"},
        "interfaces": {"exclude": ["eth1"], "guest": ["v0"]},
    }
    spec = meshnet.load({**POD, "profile": profile, "dropInvalid": True, **fields})
    rule_ids = {RuleId(rule.id) for rule in meshnet.compile(spec, backend="iptables-nft").rules}
    assert rule_ids and [one for one in rule_ids if rule_reason(one, spec) == SELECTION] == []


@pytest.mark.parametrize(
    ("rule_id", "words"),
    [
        ("mangle.out.original-source.restore", "replies"),
        ("nat.out.sidecar.uid-1337", "loop"),
        ("nat.out.capture.all", "outbound listener"),
        ("mangle.in.tproxy.capture", "TPROXY"),
        ("mangle.in.tproxy.capture.no-listener", "no proxy listens"),
        ("mangle.post.seal.escaped", "Kill switch"),
        ("mangle.out.rule:lan:1", "rules[1] (action: reject)"),
        ("nat.out.rule:lan:proxy-users", "proxy's own"),
    ],
)
def test_reason_fits_its_rule(rule_id, words):
    rules = [{"from": {"users": [user]}, "action": action} for user, action in ((1, "direct"), (2, "reject"))]
    spec = meshnet.load({**POD, "kind": "Host", "name": "lan", "rules": rules})
    assert words in rule_reason(RuleId(rule_id), spec)


@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_rules_with_different_jobs_have_different_reasons(mode):
    spec = meshnet.load({**POD, "inbound": {"mode": mode, "originalSource": True}})
    program = compile_spec(spec, Facts())
    jobs = {}
    for rule in (*program.rules(), *(entry.rule for entry in program.entries)):
        job = re.sub(r"[ug]id-\d+$", "", rule.id)
        jobs.setdefault(rule_reason(rule.id, spec), set()).add(job)
    assert [shared for shared in jobs.values() if len(shared) > 1] == []


def test_the_page_of_default_rules_is_up_to_date():
    root = EXAMPLES.parents[1]
    render = runpy.run_path(str(root / "scripts/rules_page.py"))["render_rules_page"]
    assert (root / "docs/background/default-rules.md").read_text() == render(), "run `make docs`"
