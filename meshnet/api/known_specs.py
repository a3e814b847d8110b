"""Find the specs that a namespace should follow, for ``verify``, ``diff`` and ``status``."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.host.store import read_store
from meshnet.host.store_format import StoredSpec
from meshnet.host.user_files import File, SpecInput, as_spec, read_text, with_absolute_lists

NO_SPEC = "no spec is stored for this namespace"
NO_SPEC_HINT = "pass a SPEC, or the pod's manifest with --pod"
FROM_RULES = (
    "the spec is read from the rules themselves, so a setting whose only rule is gone can't be noticed; "
    "to check that too, pass the pod's manifest with --pod"
)


@dataclass(frozen=True, slots=True)
class KnownSpecs:
    """At least one spec, where it comes from, and what the user should know about that."""

    specs: tuple[AnySpec, ...]
    origin: SpecOrigin
    notices: tuple[str, ...] = ()


class SpecFinder:
    """Takes the specs from the caller's spec or manifest, or else from the store, or else from the rules.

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
        if entries := read_store(session.namespace).specs:
            return KnownSpecs(tuple(map(with_origin, entries)), SpecOrigin.STORE)
        if spec := spec_of_rules(session):
            return KnownSpecs((spec,), SpecOrigin.RULES, (FROM_RULES,))
        raise UsageError(f"{NO_SPEC}, and it has no rules from meshnet", hint=NO_SPEC_HINT)


def with_origin(entry: StoredSpec) -> AnySpec:
    """Return a stored spec with the name of its file, and absolute paths to its lists."""
    if not entry.path:
        return entry.spec
    source = replace(entry.spec.source, file=entry.path)
    return with_absolute_lists(replace(entry.spec, source=source))


def spec_of_rules(session: Session) -> Spec | None:
    """Return the spec that a pod's rules add up to, or None if it has none. Raises UsageError if they don't add up."""
    from meshnet.core.spec.recover.fields import recover_spec
    from meshnet.diagnosis.observe.namespace import read_namespace

    loaded, _ = read_namespace(session.namespace)
    assert loaded.network is not None
    try:
        spec = recover_spec(loaded.rules, loaded.network)
    except MeshnetError as error:
        raise UsageError(f"{NO_SPEC}, and its rules don't show one: {error.message}", hint=NO_SPEC_HINT) from error
    if spec is None and loaded.unread:
        raise UnknownStateError(loaded.unread[0].what)
    return spec


def _from_manifest(session: Session, text: str, file_name: str) -> KnownSpecs:
    from meshnet.api.pod_spec import load_pod_spec

    try:
        installed = spec_of_rules(session)
    except UsageError:
        installed = None
    notices: list[str] = []
    has_meshnet_profile = installed is not None and installed.profile == "meshnet"
    spec = load_pod_spec(
        text, file_name, warn=notices.append, plugin_profile="meshnet" if has_meshnet_profile else None
    )
    if isinstance(spec, Spec):
        spec = _with_facts_of_set_up(spec, installed) if installed else spec
        return KnownSpecs((spec,), SpecOrigin.MANIFEST, tuple(notices))
    problem = f"{file_name} has no spec: {spec.reason}"
    if installed is None:
        raise UsageError(problem, hint="pass the manifest of an intercepted pod, or a SPEC")
    # The CNI plugin can have a spec of its own for such pods.
    return KnownSpecs((installed,), SpecOrigin.RULES, (f"{problem}. The spec is read from the rules themselves",))


def _with_facts_of_set_up(spec: Spec, installed: Spec) -> Spec:
    """Fill in what a manifest leaves to the program that writes the rules: the resolvers, and unused families."""
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        spec = replace(spec, dns=replace(spec.dns, resolvers=installed.dns.resolvers))
    if installed.families == "auto":
        return spec
    wanted = (4, 6) if spec.families == "auto" else spec.families
    in_use = [family for family in wanted if any(address.is_reachable for address in addresses(family))]
    return replace(spec, families=tuple(sorted({*installed.families, *in_use})))
