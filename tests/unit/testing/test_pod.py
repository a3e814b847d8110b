from __future__ import annotations

import traceback
from typing import Any

import pytest

from meshnet.model.errors import SpecError, UsageError
from meshnet.testing import from_client
from meshnet.testing.pod import Pod


def test_a_wrong_spec_is_told_in_full() -> None:
    """As pytest shows it: the problems, and not only their number."""
    with pytest.raises(SpecError) as caught:
        Pod.apply(object.__new__(Pod), "inbound: {mode: tproxi}")
    told = "".join(traceback.format_exception_only(caught.value))
    assert "invalid value (tproxi)" in told


def test_a_side_of_the_sidecar_that_there_isn_t() -> None:
    by: Any = "inbound"
    with pytest.raises(UsageError, match=r"nothing of this name captures \(inbound\)"):
        Pod.assert_captured(object.__new__(Pod), from_client(), by=by)


def test_an_unknown_sidecar_is_refused() -> None:
    """It used to start the embedded proxy, so that a test of one's own configuration passed without loading it."""
    kind: Any = "envoy.yaml"
    with pytest.raises(UsageError, match=r"unknown sidecar 'envoy\.yaml'"):
        Pod.start_sidecar(object.__new__(Pod), kind)
