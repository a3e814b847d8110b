"""Reading and writing specs of kind Host, with their list files."""

import io
import json
import os
import sys

import jsonschema
import pytest
import yaml
from hypothesis import given, reject
from hypothesis import strategies as st

import meshnet
from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.host_spec import HostRule, HostSpec, ListFile, Senders, Targets
from meshnet.core.model.spec import Routing
from meshnet.core.spec.dump import to_document, to_yaml
from meshnet.core.spec.load import load_any, load_data, load_text
from meshnet.core.spec.record import from_record, to_record
from meshnet.core.spec.schema import schema
from meshnet.core.spec.warnings import ineffective_warnings
from meshnet.host.address_list import parse_list
from meshnet.host.user_files import as_spec, parse_spec, with_absolute_lists
from scripts.spec_page import render_host_reference
from tests.strategies import cidrs
from tests.unit.core.spec.helpers import HEADER as POD

HOST = "apiVersion: meshnet/v1\nkind: Host\n"
LAN = "from: {interfaces: [lan0]}"
WITH_LIST = HOST + f"rules:\n- {{{LAN}, to: {{files: [list.txt]}}, action: reject}}\n"
VALIDATOR = jsonschema.Draft202012Validator(schema())


def errors(text, name="s.yaml"):
    with pytest.raises(SpecError) as caught:
        parse_spec(text, str(name))
    return list(caught.value.problems)


def addresses(*texts):
    return Addresses.of(map(parse_cidr, texts))


def test_the_example_in_the_reference_loads_without_warnings():
    text = render_host_reference().partition("```yaml\n")[2].partition("```")[0]
    spec = parse_spec(text, "host.md")
    assert isinstance(spec, meshnet.HostSpec) and ineffective_warnings(spec) == []
    assert spec.rules[-1] == HostRule("tproxy", Senders(("br-lan",)), port=12345)
    VALIDATOR.validate(yaml.safe_load(text))


MISTAKES = {
    "action: reject": "from: required for action reject",
    f"{LAN}, action: tproxy": "port: required for action tproxy",
    f"{LAN}, action: reject, port: 80": "port: action reject has no proxy port",
    f"{LAN}, port: 80": "action: missing required field",
    f"{LAN}, action: tproxi, port: 1": "action: invalid value (tproxi)",
    f"{LAN}, action: forward": "address: required for action forward",
    "from: {containers: [--all]}, action: reject": "from.containers[0]: invalid container name (--all)",
    "from: {macs: []}, action: reject": "from.macs: list must not be empty",
    "from: {interfaces: [lo]}, action: reject": "from.interfaces[0]: traffic on lo comes from local processes",
    "from: {cidrs: [host]}, action: reject": "from.cidrs[0]: not a CIDR or keyword (host)",
    r"""from: {cgroups: ['a\" -j DROP']}, action: reject""": "from.cgroups[0]: invalid cgroup",
    "to: {cidrs: [privat]}, action: direct": "to.cidrs[0]: not a CIDR or keyword (privat): did you mean private?",
    "ports: [80], action: direct": "ports: unknown key (ports): did you mean to.ports?",
}


def test_every_mistake_is_reported_once_with_its_line():
    problems = errors(HOST + "rules:\n" + "".join(f"- {{{rule}}}\n" for rule in MISTAKES))
    for index, (problem, (rule, expected)) in enumerate(zip(problems, MISTAKES.items(), strict=True)):
        assert problem.startswith(f"s.yaml:{index + 4}: rules[{index}].{expected}")
        assert not VALIDATOR.is_valid(yaml.safe_load(f"{HOST}rules: [{{{rule}}}]"))


EVERYONE = '{from: {users: "*"}, action: redirect, port: 1}'
MANY_PORTS = ", ".join(f"{{{LAN}, action: tproxy, port: {number}}}" for number in range(1, 66))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (HOST + "proxy: {marks: [0x1539]}", "proxy.marks[0]: mark 0x1539 collides"),
        (HOST + "proxy: {originalPort: true}", "set proxy.originalSource"),
        (HOST + "proxy: {users: ['*']}", "invalid user (*)"),
        (HOST + f"rules: [{EVERYONE}]", "rules[0].from: selects every local process"),
        (HOST + f"rules: [{MANY_PORTS}]", "rules[64].port: too many different ports for tproxy (65)"),
        (HOST + "routing: {replyPorts: [80]}", "has no effect without routing.replyVia"),
        (HOST + "routing: {replyInterfaces: [wg+]}", "name each interface in full"),
        (HOST + "rules: [{from: {users: [1]}, action: forward, address: 10.9.0.2}]", "only arriving traffic"),
        (HOST + "rules: [{from: {cidrs: [any]}, action: forward, address: 127.0.0.1}]", "cannot forward to 127.0.0.1"),
        (HOST + "rules: [{from: {cidrs: [any]}, action: forward, address: [10.9.0.2, 10.9.0.3]}]", "of one family"),
        (HOST + "rules: [{from: {cidrs: [any]}, action: reject, address: 10.9.0.2}]", "reject has no address"),
        (HOST + "rules: [{from: {users: [1]}, to: {interfaces: [eth0]}, action: reject}]", "put this rule after it"),
        (HOST + "rules: [{from: {users: [1]}, to: {interfaces: [lo]}, action: direct}]", "to.cidrs: [host]"),
        (HOST + "outbound: {}", "it belongs to kind: Interception"),
        (HOST.replace("Host", "host") + "rules: []", "unknown kind (host): use Host"),
        (POD + "proxy: {uids: [1337]}", "did you mean sidecar"),
        (POD + "rules: []", "it belongs to kind: Host"),
        (POD + "outbound: {excludeSources: [10.0.0.1]}", "use kind: Host"),
        (POD + "sidecar: {gids: [no-such-group]}", "s.yaml:3: sidecar.gids[0]: unknown group (no-such-group)"),
    ],
    ids=lambda text: text[-30:],
)
def test_invalid_specs(text, expected):
    (problem,) = errors(text)
    assert expected in problem


def test_an_earlier_rule_can_exempt_the_proxy():
    assert parse_spec(HOST + f"rules: [{{from: {{users: [5]}}, action: direct}}, {EVERYONE}]", "s").rules


def test_an_interception_takes_names_only_from_a_file_of_the_user():
    text = POD + "sidecar: {uids: [%s], gids: [%s]}\noutbound: {excludeUsers: [{uids: [%s]}], groups: [%s]}"
    assert parse_spec(text % (("root",) * 4), "s") == load_text(text % ((0,) * 4), "s")
    with pytest.raises(SpecError, match="not a name"):
        load_text(text % (("root",) * 4), "s")


def test_the_readers_for_pods_refuse_a_host():
    for load, spec in ((load_text, WITH_LIST), (load_data, yaml.safe_load(WITH_LIST))):
        with pytest.raises(SpecError, match="kind: a Host cannot be used for a pod") as caught:
            load(spec, "s")
        assert len(caught.value.problems) == 1


def test_aliases_cannot_multiply_the_work(monkeypatch):
    monkeypatch.setattr("meshnet.core.spec.decode.MAX_ITEMS", 100)
    text = HOST + f"rules: [&r {{to: {{ports: {list(range(1, 30))}}}, action: direct}}{', *r' * 20}]"
    (problem,) = errors(text)
    assert "more than 100 entries" in problem


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "latin-1"])
def test_a_list_is_read_beside_its_spec(tmp_path, monkeypatch, encoding):
    text = "# é\r\n\r\n 10.0.0.0/9 # a\r\n10.128.0.0/9;b\r\n10.1.2.3\r\n2001:DB8::1"
    (tmp_path / "list.txt").write_bytes(text.encode(encoding))
    (tmp_path / "s.yaml").write_text(WITH_LIST)
    spec = meshnet.load(tmp_path / "s.yaml")
    expected = ListFile("list.txt", addresses("10.0.0.0/8", "2001:db8::1"), 4)
    assert spec.rules[0].to.files == (expected,)
    moved = parse_spec(to_yaml(with_absolute_lists(spec)), "/elsewhere/s.yaml")
    assert moved.rules[0].to.files[0].addresses == expected.addresses
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(WITH_LIST.encode())))
    built = HostSpec(rules=(HostRule("reject", Senders(("lan0",)), Targets(files=(ListFile("list.txt"),))),))
    assert meshnet.load("-") == as_spec(built) == spec


def test_bad_lines_are_reported_with_the_specs_own_problems(tmp_path):
    (tmp_path / "list.txt").write_text("10.0.0.0/8\n10.0.0.1/8\n1.1.1.1 2.2.2.2\n" + "\x1b[2J\n" * 500)
    problems = errors(WITH_LIST + "name: X", tmp_path / "s.yaml")
    assert "s.yaml:5: name" in problems[0] and len(problems) == 12 and all(map(str.isprintable, problems))
    assert problems[1].endswith("list.txt:2: host bits are set (10.0.0.1/8): use the network address 10.0.0.0/8")
    assert "list.txt:3: not a CIDR" in problems[2]


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (os.mkfifo, "not a regular file"),
        (os.mkdir, "Is a directory"),
        (str, "No such file"),
        (lambda path: path.write_bytes(b"\x1f\x8b\x08\0\1\2\3"), "is not text"),
        (lambda path: path.touch() or os.truncate(path, 33 << 20), "larger than 32 MiB"),
    ],
)
def test_an_unreadable_list(tmp_path, create, expected):
    create(tmp_path / "list.txt")
    (problem,) = errors(WITH_LIST, tmp_path / "s.yaml")
    assert "s.yaml:4: rules[0].to.files[0]: " in problem and expected in problem


@given(st.lists(cidrs().filter(lambda cidr: not cidr.covers_all)))
def test_a_list_means_its_cidrs(entries):
    assert parse_list("\n".join(map(str, entries)), "", "") == ListFile("", Addresses.of(entries), len(entries))


@pytest.mark.parametrize(
    "text",
    [
        *("010.0.0.1", "10.0.0", "10.0.0.0/08", "10.0.0.0/", "10.0.0.0/+8", "10.0.0.0/33", "0x1.0.0.1"),
        *("10.0.0.\u0661", "fe80::1%eth0", "::/129", "::ffff:1.2.3.4", "::ffff:01.2.3.4"),
        *("1:2:3:4:5:6:7::", "1::2::3", "00001::", "::1:2:3:4:5:6:7:8"),
    ],
)
def test_a_list_is_as_strict_as_a_spec(text):
    try:
        expected = addresses(text)
    except InvalidValue:
        with pytest.raises(SpecError):
            parse_list(text, "", "")
    else:
        assert parse_list(text, "", "").addresses == expected


def section(**choices):
    lists = {
        key: st.lists(st.sampled_from(values), min_size=1, max_size=3, unique=True) for key, values in choices.items()
    }
    return st.fixed_dictionaries({}, optional=lists)


IDS = [0, "10-20", "on", "null", "0x10", "1e3", "a$"]
OWNERS = {"users": IDS, "groups": IDS, "cgroups": [r"a\x2db.slice/c@d:e", "/no/"]}
RULES = st.builds(
    lambda senders, targets, *keys: {"from": senders, "to": targets, **keys[0], **keys[1]},
    section(interfaces=["no", "1", "eth+"], cidrs=["any", "::1", "0.0.0.0/0"], macs=["02-AB-00-00-00-01"])
    | section(**OWNERS | {"users": [*IDS, "*"]})
    | st.just({"users": "*"}),
    section(cidrs=["host", "link", "1.1.1.1"], files=["a: #b", "~", "12", "é"], ports=[22, "1-30"]),
    st.sampled_from([{}, {"transport": "all"}, {"transport": "tcp"}]),
    st.sampled_from([{"action": "direct"}] * 2 + [{"action": "reject"}, {"action": "redirect", "port": 1}]),
)
ROUTING = [{}, {"returnPath": True}, {"replyVia": ["fd00::1"], "replyPorts": [80], "replyMacs": ["12:34:56:12:34:56"]}]


@pytest.mark.slow
@given(section(marks=[1, "0xff"], **OWNERS), st.booleans(), st.lists(RULES, max_size=3), st.sampled_from(ROUTING))
def test_writing_and_reading_gives_an_equal_spec(proxy, keeps_source, rules, routing):
    def load(text):
        return load_any(text, "s", lambda path: parse_list(f"10.0.0.{len(path)}\nfd00::/8", path, path))

    document = yaml.safe_load(HOST) | {"proxy": proxy | {"originalSource": keeps_source}, "routing": routing}
    try:
        spec = load(json.dumps(document | {"rules": rules}))
    except SpecError as error:
        assert all(".from: " in problem for problem in error.problems)
        reject()
    assert load(to_yaml(spec)) == load(json.dumps(to_document(spec))) == as_spec(spec) == spec
    assert from_record(json.loads(json.dumps(to_record(spec))), "store") == spec
    assert yaml.safe_load(to_yaml(spec)) == to_document(spec)
    VALIDATOR.validate(document | {"rules": rules})


def test_a_record_keeps_its_lines_and_notices_damage():
    spec = load_any(WITH_LIST, "s.yaml", lambda path: ListFile(path, addresses("10.0.0.0/8"), 1))
    record = to_record(spec)
    assert from_record(record, "store").source.location("rules[0]") == "s.yaml:4"
    lists = [{}, *({"list.txt": {"count": 1, "ipv4": text, "ipv6": ""}} for text in ("00", "ff" * 4 + "00" * 4, None))]
    for damaged in (None, [], record | {"spec": 1}, *(record | {"lists": entry} for entry in lists)):
        with pytest.raises(SpecError):
            from_record(damaged, "store")


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (HostSpec(rules=(HostRule("reject"),)), r"HostSpec.rules\[0\].from: required"),
        (HostSpec(rules=("reject",)), "wrong type"),
        (HostSpec(rules=(HostRule("direct", Senders("lan0")),)), "expected a list"),
        (HostSpec(routing=Routing(table=7)), "routing tables"),
        (HostSpec(rules=(HostRule("direct", to=Targets(files=(ListFile("a", Addresses(((2, 1),))),))),)), "sorted"),
    ],
)
def test_a_spec_built_in_python_is_validated(spec, expected):
    with pytest.raises(SpecError, match=expected):
        as_spec(spec)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (POD + "outbound: {ports: [80]}", "s:3: outbound.ports: has no effect"),
        (POD + "outbound: {ports: [80], cidrs: []}", None),
        (POD + "inbound: {mode: none, ports: [80]}", "inbound.ports: has no effect, because inbound.mode is none"),
        (POD + "inbound: {mode: none, port: 15006, ports: []}", None),
        (POD + "inbound: {ports: [80, 15020]}", "inbound.ports[1]: 15020 has no effect"),
        (POD + "outbound: {mode: none, users: [5]}", "outbound.users: has no effect"),
        (POD + "outbound: {mode: none, users: [5], otherwise: reject}", None),
        (POD + "dns: {port: 5353}", "dns.port: has no effect"),
        (HOST, "captures and rejects nothing"),
        (HOST + "routing: {returnPath: true}", None),
        (WITH_LIST, "s:4: rules[0].to.files[0]: list.txt has no entries"),
        (HOST + "rules: [{from: {users: [5], cidrs: [any]}, action: reject}]", "can never match"),
        (HOST + f"rules: [{{{LAN}, transport: udp, action: redirect, port: 1}}]", "loses the destination"),
    ],
    ids=lambda text: str(text)[-30:],
)
def test_a_field_without_effect_gets_a_warning(text, expected):
    warnings = ineffective_warnings(load_any(text, "s", ListFile))
    assert [expected in warning for warning in warnings] == ([True] if expected else [])
