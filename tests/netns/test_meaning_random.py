"""Any valid spec, applied and proven: the rules in the kernel and the spec's meaning say the same of every flow."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given

from meshnet.compiler.pipeline import resolve
from meshnet.kernel.netns import namespace_ref
from meshnet.model.cidr import parse_cidr
from meshnet.model.value import replace
from meshnet.probe.verify import verify
from meshnet.reconciler.session import Session
from tests.netns.pods import Scratch
from tests.strategies import SLOW, specs

if TYPE_CHECKING:
    from meshnet.model.spec import Spec

RESOLVERS = (parse_cidr("10.96.0.10/32"), parse_cidr("fd00:96::a/128"))


def wrong(spec: Spec, backend: str) -> list[str]:
    """Apply a spec in a namespace of its own, and tell which probes landed elsewhere."""
    scratch = Scratch()
    try:
        namespace = scratch()
        with Session(namespace_ref(namespace.ref.text), backend) as session:
            session.facts = replace(session.facts, resolvers=RESOLVERS)
            session.apply(spec)
            settled, families = resolve(spec, session.facts)
            found = verify(session.namespace, settled, families)
    finally:
        scratch.clean()
    return [
        f"{item.name}: {item.flow}: {item.observed}, not {item.predicted} by {item.spec_field}"
        for item in found.probes
        if not item.ok
    ]


@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
@SLOW
@given(spec=specs())
def test_rules_and_meaning_agree(backend: str, spec: Spec) -> None:
    assert wrong(spec, backend) == []
