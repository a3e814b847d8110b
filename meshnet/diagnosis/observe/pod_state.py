"""Ask whether a pod with a record follows its spec, for doctor."""

from __future__ import annotations

import json

from meshnet.core.kernel import debug
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.names import NFT_RECORD_CHAIN, RECORD_CHAIN
from meshnet.core.model.observed.pod_state import MAX_SPEC_LENGTH, PodState
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.read_record import RecordError
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.document import to_brief_document
from meshnet.diagnosis.observe.active_rules import RuleDumps
from meshnet.diagnosis.observe.agreement.judge import judge
from meshnet.host.store_format import Stored


def read_pod_state(namespace: Namespace, stored: Stored, dumps: RuleDumps) -> PodState | None:
    """Return the state, or None if the namespace has no usable record or the answer is unknown."""
    texts = (variant.text for state in dumps.iptables for variant in state.variants)
    if NFT_RECORD_CHAIN not in dumps.nft_text and not any(RECORD_CHAIN in text for text in texts):
        return None
    try:
        with namespace.entered(), Session(CURRENT_NAMESPACE) as session:
            spec = _wanted_spec(session, stored)
            if spec is None:
                return None
            judgement = judge(session, spec)
    except (MeshnetError, RecordError) as error:
        debug.log_discarded(error)
        return None
    if judgement.error:
        return None
    spec_json = json.dumps(to_brief_document(spec))
    if len(spec_json) > MAX_SPEC_LENGTH:
        spec_json = ""
    return PodState(judgement.reason, bool(judgement.losses), spec.families != "auto", spec_json)


def _wanted_spec(session: Session, stored: Stored) -> Spec | None:
    if stored.specs:  # a pod can forge its record, but not the store
        return pod_spec([entry.spec for entry in stored.specs])
    record = session.use_record()
    return record.load_spec() if record else None
