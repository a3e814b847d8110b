"""Texts of others' documents; their meaning is tested with each dialect."""

from __future__ import annotations

import pytest

from meshnet.model.errors import SpecError
from meshnet.spec.dialects.texts import kuma_spec, parse_yaml, pod_spec


def test_words_are_typed_or_text_as_written() -> None:
    assert parse_yaml("a: 010", "f", "spec", typed=True) == {"a": 8}
    assert parse_yaml("a: 010", "f", "spec", typed=False) == {"a": "010"}


def test_problems_begin_with_the_file() -> None:
    with pytest.raises(SpecError) as refused:
        pod_spec("kind: Deployment", "pod.yaml", "istio")
    assert refused.value.problems[0].startswith("pod.yaml: kind: not a Pod")
    with pytest.raises(SpecError, match=r"^k.yaml: redirect"):
        kuma_spec("redirect: {inbound: {excludePorts: x}}", "k.yaml")
