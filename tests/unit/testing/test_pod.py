from __future__ import annotations

import traceback
from typing import Any

import pytest

from meshnet.model.errors import SpecError, UsageError
from meshnet.testing import from_client, from_pod
from meshnet.testing.pod import Pod


def test_spec_errors_are_shown_in_full() -> None:
    """The traceback that pytest prints must list the problems, not just count them."""
    with pytest.raises(SpecError) as caught:
        Pod.apply(object.__new__(Pod), "inbound: {mode: tproxi}")
    output = "".join(traceback.format_exception_only(caught.value))
    assert "invalid value (tproxi)" in output


def test_assert_captured_rejects_an_invalid_by() -> None:
    by: Any = "inbound"
    with pytest.raises(UsageError, match=r"invalid argument by='inbound'"):
        Pod.assert_captured(object.__new__(Pod), from_client(), by=by)


def test_unknown_sidecar_is_rejected() -> None:
    """Falling back to the embedded proxy would let a test pass without ever loading its Envoy configuration."""
    kind: Any = "envoy.yaml"
    with pytest.raises(UsageError, match=r"file not found: envoy\.yaml"):
        Pod.start_sidecar(object.__new__(Pod), kind)

    with pytest.raises(UsageError, match="unknown sidecar 'envoi'"):
        Pod.start_sidecar(object.__new__(Pod), "envoi")


@pytest.mark.parametrize("make_flow", [from_client, from_pod])
def test_invalid_family_is_rejected(make_flow: Any) -> None:
    with pytest.raises(UsageError, match="invalid argument family='ipv6'"):
        make_flow(family="ipv6")
