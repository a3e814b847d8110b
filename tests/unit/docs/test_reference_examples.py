"""Run each row of the tables of examples in the references for the spec, traffic, the CNI plugin and scenarios."""

import json
import re
import shlex

import pytest
import yaml
from click.testing import CliRunner

from meshnet.cli.main import meshnet
from meshnet.cni.plugin.config import parse_config
from meshnet.cni.plugin.selection import decide_from_manifest
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.spec.document import to_document
from meshnet.core.spec.fields import HEADER
from meshnet.core.spec.load import load_data
from meshnet.lab.loading.loader import parse_scenario
from tests.systems.cluster_istio_pods import injected_pod
from tests.unit.docs.pages import table_rows

DUAL_STACK_POD = Facts(global_ipv4=True, global_ipv6=True)


def examples(page, *columns):
    rows = table_rows(page, *columns)
    assert rows, f"{page} has no table with {columns}"
    return [pytest.param(row, id=f"{page}:{row['line']}") for row in rows]


def fields(cell):
    """Return the mapping in a cell such as `inbound: {ports: [80]}, dropInvalid: true`."""
    text = cell.strip("`")
    return {} if text == "{}" else yaml.safe_load(f"{{{text}}}")


def explain(spec_fields, packet):
    arguments = ["explain", "-", *shlex.split(packet.strip("`"))]
    result = CliRunner().invoke(meshnet, arguments, input=json.dumps(HEADER | spec_fields), catch_exceptions=False)
    return result.stdout.partition(":")[0]


def assert_includes(document, expected):
    for key, value in expected.items():
        if isinstance(value, dict):
            assert_includes(document[key], value)
        else:
            assert document[key] == value, key


@pytest.mark.parametrize("row", examples("traffic", "Spec", "Packet", "Result"))
def test_a_packet(row):
    spec_fields = fields(row["Spec"])
    assert explain(spec_fields, row["Packet"]) == row["Result"]
    if spec_fields.get("inbound", {}).pop("validationPort", None):
        assert explain(spec_fields, row["Packet"]) == "direct"


def test_every_row_of_precedence_has_an_example():
    numbered = {(row["heading"], row["#"]) for row in table_rows("traffic", "#")}
    assert numbered and numbered == {(row["heading"], row["Row"]) for row in table_rows("traffic", "Row")}


@pytest.mark.parametrize("row", examples("spec", "Spec", "Is read as"))
def test_a_default(row):
    spec = load_data(fields(row["Spec"]), "example")
    assert_includes(to_document(spec, complete=True), fields(row["Is read as"]))


@pytest.mark.parametrize("row", examples("spec", "Spec", "Error in"))
def test_an_invalid_combination(row):
    with pytest.raises(SpecError) as caught:
        load_data(fields(row["Spec"]), "example")
    (problem,) = caught.value.problems
    assert problem.startswith(f"example.{row['Error in'].strip('`')}: ")


def istio_pod(cell):
    """Return an injected pod with a cell's setting: `VARIABLE=value`, `annotation: value` or `runAsUser: id`."""
    setting = cell.strip("`") if cell.startswith("`") else ""
    if "=" in setting:
        return injected_pod("web", metadata=dict(variable.split("=") for variable in setting.split()))
    key, _, value = setting.partition(": ")
    if key == "runAsUser":
        return injected_pod("web", uid=int(value))
    pod = injected_pod("web")
    if key:
        pod["metadata"]["annotations"][key] = value
    return pod


@pytest.mark.parametrize("row", examples("cni", "`interception`", "The pod has", "The pod gets"))
def test_a_default_of_the_plugin(row):
    config = parse_config("ADD", {"cniVersion": "1.1.0", "name": "net", "interception": fields(row["`interception`"])})
    decision = decide_from_manifest(config, istio_pod(row["The pod has"]), "shop/web", "the test")
    spec = decision.spec_for(DUAL_STACK_POD)
    assert_includes(to_document(spec, complete=True), fields(row["The pod gets"]))


@pytest.mark.parametrize("row", examples("scenarios", "The file has", "The variant runs with"))
def test_a_key_of_a_scenario(row):
    document = {"steps": [{"name": "a", "expect": "client"}]} | fields(row["The file has"])
    (variant,) = parse_scenario(json.dumps(document), "example").variants
    (step,) = variant.steps
    actual = {
        "sidecar.kind": variant.sidecar.kind,
        "application.uid": variant.application.uid,
        "application.ports": list(variant.application.ports),
        "families": [f"ipv{family}" for family in variant.families],
        "port": step.port,
        "expect": step.expect,
    }
    (setting,) = re.findall("`(.*?)`", row["The variant runs with"])
    assert_includes(actual, fields(setting))


def test_only_a_scenarios_spec_without_a_header_may_conflict():
    def scenario(spec):
        return json.dumps({"spec": spec, "steps": [{"name": "a", "expect": "client"}]})

    conflicting = {"inbound": {"connectTo": "loopback"}}
    assert parse_scenario(scenario(conflicting), "example").variants[0].spec.inbound.ports == "*"
    with pytest.raises(SpecError, match="connectTo"):
        parse_scenario(scenario(HEADER | conflicting), "example")
