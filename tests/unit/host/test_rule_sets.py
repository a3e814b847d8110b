"""Rule sets of sing-box as lists of addresses and of names."""

import json

import pytest

from meshnet.core.model.errors import SpecError
from meshnet.core.spec.ineffective import in_host
from meshnet.core.spec.record import from_record, to_record
from meshnet.host.user_files import as_spec

NETWORK = {"ip_cidr": "192.0.2.0/24"}
MIXED = NETWORK | {"domain_suffix": ["a.test", "b.test"]}


@pytest.fixture
def load(tmp_path):
    def load_spec(rule, *fields):
        content = rule if isinstance(rule, bytes) else json.dumps({"version": 2, "rules": [rule]}).encode()
        (tmp_path / "set").write_bytes(content)
        to = {field: [str(tmp_path / "set")] for field in fields}
        rules = [{"from": {"users": [4711]}, "to": to, "action": "reject"}]
        return as_spec({"apiVersion": "meshnet/v1", "kind": "Host", "name": "t", "rules": rules})

    return load_spec


@pytest.mark.parametrize("key", ["network", "process_name", "port", "invert", "source_ip_cidr", "added_later"])
def test_no_condition_is_dropped(load, key):
    narrowed = NETWORK | {key: "x"}
    for rule in (narrowed, {"type": "logical", "mode": "or", "rules": [narrowed]}):
        with pytest.raises(SpecError, match=key):
            load(rule, "files")


def test_only_a_logical_or_is_a_list(load):
    rule = {"type": "logical", "rules": [NETWORK, {"ip_cidr": ["2001:db8::/32"]}]}
    assert load(rule | {"mode": "or"}, "files").rules[0].to.files[0].count == 2
    with pytest.raises(SpecError, match='logical "and"'):
        load(rule | {"mode": "and"}, "files")


@pytest.mark.parametrize(("field", "other"), [("files", "domainFiles"), ("domainFiles", "files")])
def test_half_of_a_mixed_set_gives_a_warning(load, field, other):
    ((_, warning),) = in_host(load(MIXED, field))
    assert f"add the file to to.{other} too" in warning


def test_both_halves_of_a_mixed_set_are_stored(load):
    spec = load(MIXED, "files", "domainFiles")
    stored = from_record(json.loads(json.dumps(to_record(spec))), "t").rules[0].to
    assert stored == spec.rules[0].to
    assert (stored.files[0].count, stored.domain_files[0].count) == (1, 2)
    assert not list(in_host(spec))


@pytest.mark.parametrize("field", ["files", "domainFiles"])
def test_a_binary_set_names_the_command_that_converts_it(load, field):
    with pytest.raises(SpecError, match="sing-box rule-set decompile"):
        load(b"SRS\x02x\xda\x00", field)
