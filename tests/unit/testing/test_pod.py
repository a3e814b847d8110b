from __future__ import annotations

import traceback
from typing import Any

import pytest

from meshnet.core.model.errors import SpecError, UsageError
from meshnet.core.model.spec import Spec
from meshnet.lab.diagram.arrows import Arrow
from meshnet.testing import from_client, from_pod
from meshnet.testing.pod import CallResult, Pod, _format_packets_and_counters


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


def test_a_wrong_argument_is_named():
    pod = Pod()
    calls = {
        "for backend": lambda: Pod("nft"),
        "0 for port": lambda: from_client(0),
        "'http' for port": lambda: from_pod(port="http"),
        "70000 for port": lambda: pod.start_application(70000),
        "for uid": lambda: from_pod(uid=-1),
        "80 for flow": lambda: pod.call(80),
        "for address": lambda: pod.assert_app_sees(from_client()),
        "unknown sidecar 3": lambda: pod.start_sidecar(3),
        "for the spec file": lambda: pod.apply(["inbound"]),
        "cannot read missing.yaml": lambda: pod.apply("missing.yaml"),
    }
    for message, call in calls.items():
        with pytest.raises(UsageError, match=message):
            call()
    with pytest.raises(SpecError):
        pod.apply(Spec(profile="Istio"))
    assert pod.spec is None


def test_a_spec_may_be_a_path_and_errors_name_its_line(tmp_path):
    text = "name: shop\ninbound: {mode: tproxi}"
    path = tmp_path / "a:b.yaml"
    path.write_text(text)
    for spec, name in ((text, "spec"), (path, path), (str(path), path)):
        with pytest.raises(SpecError) as caught:
            Pod().apply(spec)
        assert caught.value.problems[0].startswith(f"{name}:2: inbound.mode")


def test_a_host_spec_is_refused():
    with pytest.raises(UsageError, match="only kind: Interception"):
        Pod.apply(object.__new__(Pod), "kind: Host\nrouting: {returnPath: true}")


@pytest.mark.parametrize(
    ("source", "target", "lanes"),
    [("sidecar", "client", "sidecar > outside"), ("client", "sidecar", "client > sidecar")],
)
def test_a_remote_server_has_the_name_that_the_lab_gives_it(source: str, target: str, lanes: str) -> None:
    syn = Arrow(0.0, source, target, "eth0", "SYN", "SYN")
    line, _counters = _format_packets_and_counters(CallResult("direct", "", packets=(syn,)))
    assert lanes in line
