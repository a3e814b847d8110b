"""Adding and removing the plugin's entry in valid and broken real-world configurations."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.cni.install.conflist import (
    add_entry,
    find_entry,
    parse_members,
    remove_entry,
    remove_nested_entries,
    unwrap_list,
    wrap_in_list,
)
from meshnet.core.model.errors import NotReady
from tests import conformance

SAMPLES_DIR = conformance.FOLDER / "cni-conflist"
ENTRY = {"type": "meshnet-cni", "interception": {}}
LIST_FILES = (
    "10-calico.conflist",
    "calico.conflist",
    "list.conflist",
    "list-with-istio.conflist",
    "nover_calico.conflist",
)
SINGLE_PLUGIN_FILES = ("10-flannel.conf", "bridge.conf", "minikube_cni.conf")
ERROR_BY_FILE = {
    "bad_minikube_cni.conf": 'must have a "type" string',
    "invalid-arr.conflist": "not a JSON object",
    "invalid-map.conflist": '"plugins" key is missing',
    "non_json.conf": "not a JSON object",
    "noname_calico.conflist": '"name" of the network is missing or invalid',
    "noplugins_calico.conflist": '"plugins" key is missing',
}


def read_sample(name: str) -> str:
    return (SAMPLES_DIR / name).read_text()


@pytest.mark.conformance
def test_every_sample_file_is_covered() -> None:
    assert sorted((*LIST_FILES, *SINGLE_PLUGIN_FILES, *ERROR_BY_FILE)) == sorted(
        path.name for path in SAMPLES_DIR.iterdir()
    )


@pytest.mark.conformance
@pytest.mark.parametrize("name", LIST_FILES)
def test_entry_is_appended_and_the_rest_preserved(name: str) -> None:
    text = read_sample(name)
    new = add_entry(text, ENTRY)
    before, after = json.loads(text), json.loads(new)
    assert after["plugins"] == [*before["plugins"], ENTRY]
    assert list(after) == (list(before) if "cniVersion" in before else ["cniVersion", *before])
    assert {key: after[key] for key in before if key != "plugins"} == {
        key: before[key] for key in before if key != "plugins"
    }
    assert after["cniVersion"] == before.get("cniVersion", "0.3.1")
    assert add_entry(add_entry(new, ENTRY), ENTRY) == new
    assert find_entry(new) == ENTRY and find_entry(text) is None
    changed = add_entry(new, {**ENTRY, "logLevel": "debug"})
    assert len(json.loads(changed)["plugins"]) == len(after["plugins"])
    for written in (new, changed):
        assert remove_entry(written) == text
    assert remove_entry(text) == text


@pytest.mark.conformance
@pytest.mark.parametrize("name", SINGLE_PLUGIN_FILES)
def test_single_plugin_configuration_becomes_a_list(name: str) -> None:
    text = read_sample(name)
    new = wrap_in_list(text, ENTRY)
    before, after = json.loads(text), json.loads(new)
    assert after["plugins"] == [before, ENTRY]
    assert (after["name"], after["cniVersion"]) == (before["name"], before.get("cniVersion", "0.3.1"))
    assert unwrap_list(new) == text.strip()
    assert find_entry(new) == ENTRY


@pytest.mark.conformance
@pytest.mark.parametrize("name", ERROR_BY_FILE)
def test_invalid_file_is_rejected_with_a_reason(name: str) -> None:
    for change in (add_entry, wrap_in_list) if not name.endswith(".conflist") else (add_entry,):
        with pytest.raises(NotReady) as caught:
            change(read_sample(name), ENTRY)
    assert ERROR_BY_FILE[name] in str(caught.value)


@pytest.mark.conformance
@pytest.mark.parametrize("name", [*LIST_FILES, *SINGLE_PLUGIN_FILES])
def test_truncated_file_is_rejected(name: str) -> None:
    text = read_sample(name).strip()
    for end in range(0, len(text) - 1, 3):
        with pytest.raises(NotReady):
            (add_entry if name.endswith(".conflist") else wrap_in_list)(text[:end], ENTRY)


@pytest.mark.parametrize(
    "text",
    [
        '{"name": "n", "cniVersion": "9.0.0", "plugins": [{"type": "a"}]}',
        '{"name": "n", "cniVersion": 1, "plugins": [{"type": "a"}]}',
        '{"name": "n", "cniVersion": "1.0.0", "plugins": []}',
        '{"name": "n", "cniVersion": "1.0.0", "plugins": [{}]}',
        '{"name": "n", "cniVersion": "1.0.0", "plugins": [1]}',
        '{"name": "n", "cniVersion": "1.0.0", "plugins": [{"type": "meshnet-cni"}]}',
        '{"name": "../n", "cniVersion": "1.0.0", "plugins": [{"type": "a"}]}',
        "[" * 100_000,
        "",
    ],
)
def test_unusable_list_is_rejected(text: str) -> None:
    with pytest.raises(NotReady):
        add_entry(text, ENTRY)


def test_duplicate_entries_are_all_removed() -> None:
    entry = '{"type": "meshnet-cni"}'
    text = f'{{"name": "a", "plugins": [{entry}  ,\n\n   {entry},{{"type": "bridge"}} , {entry},   {entry}]}}'
    assert remove_entry(text) == '{"name": "a", "plugins": [{"type": "bridge"}]}'


def test_misplaced_entry_is_moved_to_the_end() -> None:
    chain = '{"type":"meshnet-cni"},{"type":"a"},{"type":"meshnet-cni"},{"type":"b"}'
    text = f'{{"cniVersion":"1.0.0","name":"n","plugins":[{chain}]}}'
    types = [plugin["type"] for plugin in json.loads(add_entry(text, ENTRY))["plugins"]]
    assert types == ["a", "b", "meshnet-cni"]


strings = st.text(max_size=6)
values = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False, allow_infinity=False), strings),
    lambda inner: st.one_of(st.lists(inner, max_size=2), st.dictionaries(strings, inner, max_size=2)),
    max_leaves=5,
)
plugins = st.builds(
    lambda extra, kind: {**extra, "type": kind},
    st.dictionaries(strings, values, max_size=3),
    st.sampled_from(["a", "b"]),
)


@pytest.mark.slow
@given(
    st.dictionaries(strings, values, max_size=3),
    st.lists(plugins, min_size=1, max_size=3),
    st.sampled_from([None, 1, 3, "\t"]),
    st.sampled_from([(", ", ": "), (",", ":"), (" ,", " : ")]),
    st.booleans(),
)
def test_add_then_remove_restores_every_byte(
    extra: dict[str, object],
    chain: list[dict[str, object]],
    indent: str | int | None,
    separators: tuple[str, str],
    omit_version: bool,
) -> None:
    extra = {key: item for key, item in extra.items() if key != "cniVersion"}
    document = {**extra, "name": "n", "plugins": chain} | ({} if omit_version else {"cniVersion": "1.0.0"})
    text = json.dumps(document, indent=indent, separators=separators, ensure_ascii=False) + "\n"
    new = add_entry(text, ENTRY)
    assert remove_entry(new) == text
    assert json.loads(new)["plugins"] == [*chain, ENTRY]
    assert parse_members(text).keys() == document.keys()


BARE_ENTRY = {"type": "meshnet-cni"}


@pytest.mark.parametrize(("start", "separator"), [('"plugins": [\n\t', ",\n\t"), ('\n"plugins": [', ", ")])
def test_the_entry_follows_the_files_layout_and_brings_a_version(start, separator):
    text = '{"name": "n", ' + start + '{"type": "a"}]}'
    edited = add_entry(text, BARE_ENTRY)
    assert edited.endswith('{"type": "a"}' + separator + '{"type": "meshnet-cni"}]}')
    assert json.loads(edited)["cniVersion"] == "0.3.1"
    assert remove_entry(edited) == text


@pytest.mark.parametrize(
    ("edit", "fields", "message"),
    [
        (add_entry, {"plugins": []}, "at least one plugin"),
        (add_entry, {"plugins": [{"type": "a"}, {}]}, "entry 2 of"),
        (wrap_in_list, {"type": 1}, '"type" string'),
        (wrap_in_list, {"type": "istio-cni"}, "does not create"),
        (wrap_in_list, {"type": "a", "cniVersion": "9"}, "not supported"),
    ],
)
def test_a_refusal_says_what_is_wrong(edit, fields, message):
    with pytest.raises(NotReady, match=message):
        edit(json.dumps({"name": "n"} | fields), BARE_ENTRY)


def test_an_entry_before_another_plugin_does_not_count():
    assert find_entry(json.dumps({"name": "n", "plugins": [BARE_ENTRY, {"type": "a"}]})) is None


def test_a_delegate_that_is_no_network_is_left_alone():
    text = json.dumps({"delegates": [[BARE_ENTRY]]})
    assert remove_nested_entries(text) == text
