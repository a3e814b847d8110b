"""Apply random valid specs, and check that the kernel handles every probe as the spec predicts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given

from meshnet.api.verifier import Verifier
from meshnet.core.compiler.pipeline import resolve
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.probe.first_packets.with_listeners import verify_with_listeners as verify
from meshnet.probe.legs.leg import LegKind
from tests.netns.rigging.pods import Scratch
from tests.strategies import SLOW, specs

if TYPE_CHECKING:
    from meshnet.core.model.spec import Spec

RESOLVERS = (parse_cidr("10.96.0.10/32"), parse_cidr("fd00:96::a/128"))


def failed_probes(spec: Spec, backend: str) -> list[str]:
    """Apply a spec in a new namespace, and describe each probe with an unexpected result."""
    scratch = Scratch()
    try:
        namespace = scratch()
        with Session(namespace_ref(namespace.ref.text), backend) as session:
            session.facts = replace(session.facts, resolvers=RESOLVERS)
            session.apply(spec)
            resolved_spec, families = resolve(spec, session.facts)
            report = verify(session.namespace, resolved_spec, families)
            replies = []
            if spec.has_return_path:
                probes = Verifier(session, spec, peer=None, progress=lambda *_: None).run().probes
                replies = [probe for probe in probes if probe.leg == LegKind.RETURN_PATH]
    finally:
        scratch.clean()
    return [
        f"{probe.name}: {probe.flow}: {probe.observed}, not {probe.predicted} by {probe.spec_field}"
        for probe in (*report.probes, *replies)
        if not probe.ok
    ]


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["iptables-nft", "nftables"])
@SLOW
@given(spec=specs())
def test_kernel_matches_the_prediction(backend: str, spec: Spec) -> None:
    assert failed_probes(spec, backend) == []
