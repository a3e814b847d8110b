"""Collect the warnings about a spec that hold on any host."""

from collections.abc import Iterator

from meshnet.core.compiler.hidden_domains import hidden_domains
from meshnet.core.compiler.hidden_entries import hidden_entries
from meshnet.core.compiler.intent.host import written_captures
from meshnet.core.compiler.overlap import NO_ADDRESSES, unmatchable_rules
from meshnet.core.model.captures import Addresses
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Spec
from meshnet.core.spec.warnings import (
    ineffective_warnings,
    local_client_warnings,
    raw_header_warnings,
    root_sidecar_warnings,
)


def spec_warnings(spec: AnySpec, facts: Facts, own: Addresses = NO_ADDRESSES) -> Iterator[str]:
    """``own`` are the host's addresses, if they are known."""
    yield from ineffective_warnings(spec)
    if isinstance(spec, Spec):
        yield from local_client_warnings(spec)
        yield from root_sidecar_warnings(spec)
        yield from raw_header_warnings(spec, lambda peer: Addresses.of((peer,)) - own == NO_ADDRESSES)
    else:
        unknown = {f"rules[{index}]" for index, rule in enumerate(spec.rules) if rule.names_attached}
        yield from unmatchable_rules(written_captures(spec, facts), spec.source, own, () if facts.attached else unknown)
        yield from hidden_entries(spec, facts, own)
        yield from hidden_domains(spec)
