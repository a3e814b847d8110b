"""Build specs for kernel tests from YAML snippets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.spec.load import load_text

if TYPE_CHECKING:
    from meshnet.model.spec import Spec

FAMILIES = {"4": "[ipv4]", "6": "[ipv6]", "both": "[ipv4, ipv6]"}


def spec(text: str = "") -> Spec:
    return load_text(f"apiVersion: meshnet/v1\nkind: Interception\n{text}", "test.yaml")


def pod_spec(mode: str, families: str = "both", *, ports: str = '"*"', more: str = "", source: bool = True) -> Spec:
    """Return a typical sidecar spec. ``source`` sets ``originalSource``, and ``more`` is extra YAML to append."""
    inbound = f"{{mode: {mode}, ports: {ports}, originalSource: {str(source).lower()}}}"
    return spec(f"families: {FAMILIES[families]}\ninbound: {inbound}\n{more}")
