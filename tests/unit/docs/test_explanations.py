"""The pages that explain how meshnet works quote its real rules, and name real scenarios."""

import re

import pytest
import yaml

import meshnet
from meshnet.lab.loading.catalog import all_scenarios
from tests.unit.docs.pages import ROOT, code_blocks

PAGES = ROOT / "docs" / "background"
POD = {"apiVersion": "meshnet/v1", "kind": "Interception"}


def compiled_lines(spec):
    """Yield a spec's rules and routes as the pages write them."""
    table = ""
    for line in str(meshnet.compile(spec, backend="iptables-nft", families=(4,))).splitlines():
        table = line[1:] if line.startswith("*") else table
        rule = re.sub(r' -m comment --comment "[^"]*"', "", line)
        yield f"-t {table} {rule}" if line.startswith("-") else f"ip {line}"


@pytest.mark.parametrize("name", ["original-source", "return-path", "../../README"])
def test_quoted_rules_are_the_compiled_ones(name):
    page = PAGES / f"{name}.md"
    specs = [*map(yaml.safe_load, code_blocks(page, "yaml"))] or [POD, {**POD, "inbound": {"mode": "redirect"}}]
    quoted = set(re.findall(r"(?m)^(?:-t|ip) .*", re.sub(r"\\\n +", "", "".join(code_blocks(page, "")))))
    assert quoted and quoted - {line for spec in specs for line in compiled_lines(spec)} == set()


def test_spec_for_domains_is_valid():
    (text,) = code_blocks(PAGES / "domain-rules.md", "yaml")
    assert meshnet.load(yaml.safe_load(text)).needs_supervisor


def test_named_scenarios_exist():
    named = {name for page in PAGES.glob("*.md") for name in re.findall(r"lab run ([a-z-]+) -v", page.read_text())}
    assert named and named <= {scenario.name for scenario in all_scenarios()}
