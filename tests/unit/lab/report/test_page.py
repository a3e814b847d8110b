from __future__ import annotations

import re
from html.parser import HTMLParser

import pytest

from meshnet.core.model.value import replace
from meshnet.lab.loading.catalog import all_scenarios
from meshnet.lab.report.page import render_page
from tests.unit.lab.recorded_runs import SCENARIOS, expected_result, result_as_expected


class Tags(HTMLParser):
    VOID = ("meta", "link", "br")

    def __init__(self):
        super().__init__()
        self.open, self.texts, self.ids, self.external_urls = [], [], [], []

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        self.ids += [attributes["id"]] if "id" in attributes else []
        self.external_urls += [
            url for key, url in attributes.items() if key in ("src", "href") and not url.startswith(("#", "data:"))
        ]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, text):
        self.texts.append(text)


def parse(*results):
    tags = Tags()
    tags.feed(render_page(results))
    assert tags.open == []
    return tags


def with_last_record(result, **changes):
    return replace(result, records=(*result.records[:-1], result.records[-1] | changes))


def test_the_page_is_well_formed_and_self_contained():
    tags = parse(*map(expected_result, SCENARIOS))
    assert (tags.ids, tags.external_urls) == (list(SCENARIOS), [])
    assert "✗ not as expected" not in tags.texts


def test_an_empty_run_has_a_page():
    assert any(text.startswith("0 of 0") for text in parse().texts)


def overview_rows(page):
    """Return the cells of each scenario's row, without the first."""
    rows = re.findall(r'(?s)<tr><td><a href="#(.*?)">(.*?)</tr>', page.replace("\xa0", " "))
    assert len(rows) == len(dict(rows))
    return {name: cells.split("<td>")[1:] for name, cells in rows}


@pytest.mark.slow
def test_each_bug_has_one_row_with_a_red_symptom_and_a_green_fix():
    scenarios = all_scenarios()
    page = render_page([result_as_expected(scenario) for scenario in scenarios])
    rows = overview_rows(page)
    for scenario in scenarios:
        ratings = [re.findall(r'<span class="(\w+)"', cell) for cell in rows[scenario.name]]
        if scenario.problem_variant:
            assert ratings == [["bad"], ["good"]], scenario.name
        else:
            assert ratings in ([["good"]], [["neutral"]]), scenario.name
    assert "uid 0, route_localnet" not in page.partition("<section id=")[0]
    assert not any('<span class="bad"' in panel for panel in re.findall(r"(?s)<h3>Fix</h3>.*?</ul>", page))


def test_the_overview_shows_a_fix_from_another_scenario():
    page = render_page([expected_result("source-hidden")], [expected_result("source-kept")])
    symptom, fix = overview_rows(page)["source-hidden"]
    assert "✗ 127.0.0.6" in symptom and "✓ 10.244.9.20" in fix


def test_a_fix_that_fails_in_one_run_is_red():
    result = with_last_record(expected_result("nginx"), ok=False, measured={"client": "reset, inbound"})
    _, fix = overview_rows(render_page([result]))["nginx"]
    assert "✗ reset" in fix


def test_the_overview_shows_the_step_that_the_fix_changes():
    overview = render_page([expected_result("out-of-window")]).partition("</table>")[0]
    assert "reset" in overview


def test_the_problem_comes_before_the_fix():
    _, problem, fix = render_page([expected_result("nginx")]).partition("All measurements")[0].split("<h3>")
    assert problem.startswith("Problem") and "127.0.0.6<" in problem
    assert fix.startswith("Fix") and "10.244.9.20<" in fix


def test_a_fix_from_a_scenario_that_was_not_run_is_named():
    hint = "source-kept/tproxy doesn't exist, or can't run on this machine."
    assert hint in parse(expected_result("source-hidden")).texts
    assert hint not in parse(expected_result("source-hidden"), expected_result("source-kept")).texts


def test_backends_share_a_row_unless_they_disagree():
    result = expected_result("nginx")
    assert parse(result).texts.count("all 3") == 4
    texts = parse(with_last_record(result, ok=False, measured={"client": "reset"})).texts
    assert texts.count("all 3") == 3
    assert {"iptables-legacy, iptables-nft", "nftables", "✗ not as expected"} <= set(texts)


def test_the_packet_that_hides_the_client_is_marked():
    syn = {"kind": "SYN", "time_ms": 0, "interface": "lo", "from": "sidecar", "to": "application", "problem": ""}
    for source, is_lost in (("::6", True), ("fd00:244:9::20", False)):
        arrows = [syn | {"text": f"SYN [{source}]:4000 → [fd00:244:9::10]:80"}]
        result = with_last_record(expected_result("nginx"), ok=False, measured={"client": source}, arrows=arrows)
        assert ("✗ client address lost" in parse(result).texts) is is_lost


def test_other_uses_are_rated_against_their_fix():
    page = render_page([expected_result("gateway")]).replace("\xa0", " ")
    overview = page.partition("</table>")[0]
    assert "REDIRECT mode" not in overview and "local process" not in overview
    assert '"bad">✗ 10.244.9.10<' in overview and '"good">✓ 172.30.9.2<' in overview
    assert 'local process: <span class="neutral">10.244.9.10<' in page
    assert page.count("<h3>") == 3  # the degrees of transparency


def test_the_right_address_is_bad_if_it_bypassed_the_proxy():
    overview = render_page([expected_result("one-service-cgroup")]).partition("</table>")[0].replace("\xa0", " ")
    assert "✗ 10.244.9.10</span> (direct)" in overview and "✓ 10.244.9.10</span> (via the proxy)" in overview


def test_measured_text_is_escaped():
    markup = "</table><script>alert(1)</script>"
    changes = {"name": markup, "measured": {"client": markup}, "error": markup, "logs": {markup: markup}}
    result = with_last_record(expected_result("nginx"), ok=False, **changes)
    assert any(markup in text for text in parse(result).texts)
    assert "<script>" not in render_page([result])
