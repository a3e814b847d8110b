"""Which network in a configuration of Multus takes the plugin's entry."""

import json

import pytest

from meshnet.cni.install import multus

HEADER = {"cniVersion": "0.4.0", "name": "n"}
SINGLE = {**HEADER, "type": "bridge"}
LIST = {**HEADER, "plugins": [{"type": "bridge"}]}
ENTRY = {"type": "meshnet-cni"}


@pytest.mark.parametrize("main", [SINGLE, LIST])
def test_the_first_delegate_takes_it(main):
    text = json.dumps({**HEADER, "type": "multus", "delegates": [main, SINGLE]})
    assert json.loads(multus.main_delegate(text)) == main
    assert multus.delegate_plugins(multus.add_to_main_delegate(text, ENTRY)) == ["bridge", "meshnet-cni", "bridge"]


@pytest.mark.parametrize(
    "change", [{"type": "other"}, {"clusterNetwork": "main"}, {"delegates": []}, {"delegates": [1]}]
)
def test_without_a_main_delegate(change):
    text = json.dumps({**HEADER, "type": "multus", "delegates": [SINGLE], **change})
    assert multus.main_delegate(text) == multus.add_to_main_delegate(text, ENTRY) == ""
