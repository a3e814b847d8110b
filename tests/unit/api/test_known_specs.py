"""A manifest doesn't say which profile the CNI plugin has used, so the pod's rules decide."""

import json

import pytest

from meshnet.api.known_specs import SpecFinder
from meshnet.judge import specs
from tests.cni.api import injected_pod
from tests.netns.rigging.specs import spec


@pytest.mark.parametrize(("installed", "expected"), [("meshnet", "meshnet"), ("istio", "istio"), (None, "istio")])
def test_a_manifest_gets_the_profile_of_the_pods_rules(tmp_path, monkeypatch, installed, expected):
    manifest = tmp_path / "pod.json"
    manifest.write_text(json.dumps(injected_pod()))
    monkeypatch.setattr(specs, "recorded_spec", lambda _: None)
    monkeypatch.setattr(specs, "spec_of_rules", lambda _: installed and spec(f"profile: {installed}"))
    (known,) = SpecFinder(None, manifest).find(session=None).specs
    assert known.profile == expected
