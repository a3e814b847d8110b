"""Read the spec or the manifest that the caller of ``verify`` or ``diff`` has passed. ``judge`` finds any other."""

from __future__ import annotations

from dataclasses import replace

from meshnet.core.model.errors import UsageError
from meshnet.core.model.spec import Profile, Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.reconciler.session import Session
from meshnet.host.user_files import File, SpecInput, as_spec, read_text
from meshnet.judge.specs import FROM_RULES as FROM_RULES
from meshnet.judge.specs import NO_SPEC as NO_SPEC
from meshnet.judge.specs import NO_SPEC_HINT as NO_SPEC_HINT
from meshnet.judge.specs import KnownSpecs as KnownSpecs
from meshnet.judge.specs import find_specs, from_manifest
from meshnet.judge.specs import from_pod_spec as from_pod_spec
from meshnet.judge.specs import recorded_spec as recorded_spec
from meshnet.judge.specs import spec_of_rules as spec_of_rules
from meshnet.judge.specs import with_origin as with_origin


class SpecFinder:
    """Takes the specs from the caller's spec or manifest, the store, the pod's record, or else the rules.

    The caller's files are read at once, so that bad input is reported before a namespace is locked.
    """

    def __init__(self, spec: SpecInput | None, pod: File | None) -> None:
        if spec is not None and pod is not None:
            raise UsageError("cannot use both a spec and a pod's manifest", hint="remove one of them")
        self._spec = None if spec is None else as_spec(spec)
        self._manifest = None if pod is None else read_text(pod, "Pod")

    def find(self, session: Session) -> KnownSpecs:
        """Return the specs. Raises UsageError if no source has any."""
        if self._spec is not None:
            return KnownSpecs((self._spec,), SpecOrigin.ARGUMENT)
        if self._manifest is not None:
            return _from_manifest(session, *self._manifest)
        return find_specs(session)


def _from_manifest(session: Session, text: str, file_name: str) -> KnownSpecs:
    from meshnet.api.pod_spec import load_pod_spec

    notices: list[str] = []

    def load(plugin_profile: Profile | None) -> Spec | str:
        spec = load_pod_spec(text, file_name, warn=notices.append, plugin_profile=plugin_profile)
        return spec if isinstance(spec, Spec) else f"{file_name} has no spec: {spec.reason}"

    known = from_manifest(session, load)
    return replace(known, notices=known.notices or tuple(notices))
