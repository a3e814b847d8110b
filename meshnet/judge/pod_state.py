"""Add the judgement of a pod, or the rules that a host has lost, to what doctor has observed."""

from __future__ import annotations

import json
from dataclasses import replace

from meshnet.core.kernel import debug
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.names import COMMENT_PREFIX
from meshnet.core.model.observed.pod_state import MAX_SPEC_LENGTH, PodState
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.document import to_brief_document
from meshnet.diagnosis.observe.active_rules import RuleDumps
from meshnet.diagnosis.observe.namespace import Observation, read_readable_store
from meshnet.host.store_format import Stored
from meshnet.judge.answer import judge
from meshnet.judge.lost_rules import read_lost_rules


def with_judgement(observation: Observation, namespace: Namespace) -> Observation:
    stored = read_readable_store(namespace)
    pod_state = read_pod_state(namespace, stored, observation.dumps)
    lost_rules = () if pod_state else read_lost_rules(namespace, stored, observation.dumps)
    return replace(observation, pod_state=pod_state, lost_rules=lost_rules)


def read_pod_state(namespace: Namespace, stored: Stored, dumps: RuleDumps) -> PodState | None:
    """Return the state, or None unless the namespace is a pod that meshnet has set up."""
    if not _may_be_pod(stored, dumps):
        return None
    try:
        with namespace.entered(), Session(CURRENT_NAMESPACE) as session:
            judgement = judge(session)
    except MeshnetError as error:
        debug.log_discarded(error)
        return None
    spec_json = json.dumps(to_brief_document(judgement.spec))
    if len(spec_json) > MAX_SPEC_LENGTH or judgement.origin is SpecOrigin.RULES:  # which lacks what they have lost
        spec_json = ""
    return PodState(
        mismatch="" if judgement.error else judgement.mismatch or judgement.reason,
        has_losses=bool(judgement.losses),
        names_families=judgement.spec.families != "auto",
        spec_json=spec_json,
        culprit=judgement.culprit,
        unknown=judgement.reason if judgement.error else "",
        record_problem=judgement.record_problem,
    )


def _may_be_pod(stored: Stored, dumps: RuleDumps) -> bool:
    if stored.specs:
        return pod_spec([entry.spec for entry in stored.specs]) is not None
    texts = (dumps.nft_text, *(variant.text for state in dumps.iptables for variant in state.variants))
    return any(COMMENT_PREFIX in text for text in texts)
