"""Find the specs that a namespace should follow, for ``verify``, ``diff`` and ``status``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import ALL, Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.value import replace
from meshnet.core.reconciler.counters import sum_by_rule_id
from meshnet.core.reconciler.read_record import RecordError, read_record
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
        if entries := read_store(session.namespace).specs:
            return KnownSpecs(tuple(map(with_origin, entries)), SpecOrigin.STORE)
        if spec := recorded_spec(session):
            return KnownSpecs((spec,), SpecOrigin.RECORD, tuple(_uncovered_directions(spec)))
        if spec := spec_of_rules(session):
            return KnownSpecs((spec,), SpecOrigin.RULES, (FROM_RULES, *_uncovered_directions(spec)))
        raise UsageError(f"{NO_SPEC}, and it has no rules from meshnet", hint=NO_SPEC_HINT)


def _uncovered_directions(spec: Spec) -> Iterator[str]:
    if not spec.inbound.active:
        yield "the rules intercept no inbound TCP"
    if not (spec.outbound.cidrs or spec.outbound.ports):
        yield "the rules intercept no outbound TCP"


def with_origin(entry: StoredSpec) -> AnySpec:
    """Return a stored spec with the name of its file, and absolute paths to its lists."""
    if not entry.path:
        return entry.spec
    source = replace(entry.spec.source, file=entry.path)
    return with_absolute_lists(replace(entry.spec, source=source))


def recorded_spec(session: Session) -> Spec | None:
    """Return the spec in a pod's record, or None. A record that can't be used leaves a notice in the session."""
    try:
        record = read_record(session.installed_plan())
        return record.load_spec() if record else None
    except RecordError as error:
        session.warn(f"ignoring the pod's record, because {error}")
        return None


def spec_of_rules(session: Session) -> Spec | None:
    """Return the spec that a pod's rules add up to, or None if it has none. Raises UsageError if they don't add up."""
    from meshnet.core.spec.recover.fields import recover_spec
    from meshnet.diagnosis.observe.loaded_rules import read_namespace

    loaded, _ = read_namespace(session.namespace)
    assert loaded.network is not None
    try:
        spec = recover_spec(loaded.rules, loaded.network)
    except MeshnetError as error:
        raise UsageError(f"{NO_SPEC}, and its rules don't show one: {error.message}", hint=NO_SPEC_HINT) from error
    if spec is None and loaded.unread:
        raise UnknownStateError(loaded.unread[0].what)
    if spec is not None and _has_lost_outbound_capture(session, spec):
        return replace(spec, outbound=replace(spec.outbound, cidrs=ALL))
    return spec


def _has_lost_outbound_capture(session: Session, spec: Spec) -> bool:
    """Return whether Istio's rules intercept nothing outbound, but have done so. They look alike if they never did."""
    outbound = spec.outbound
    if spec.profile != "istio" or outbound.cidrs or outbound.ports:
        return False
    if sum_by_rule_id(session.counters()).get("nat.out.redirect"):
        return True
    entries = (*conntrack.list_entries(4), *conntrack.list_entries(6))
    return any(entry.translated and entry.reply_port == outbound.port for entry in entries)


def from_pod_spec(session: Session, spec: Spec) -> KnownSpecs:
    """Complete a spec that was taken from a pod's manifest on another machine."""
    return KnownSpecs((_with_facts_of_set_up(spec, _installed_spec(session)),), SpecOrigin.MANIFEST)


def _installed_spec(session: Session) -> Spec | None:
    try:
        return recorded_spec(session) or spec_of_rules(session)
    except UsageError:
        return None


def _from_manifest(session: Session, text: str, file_name: str) -> KnownSpecs:
    from meshnet.api.pod_spec import load_pod_spec

    installed = _installed_spec(session)
    notices: list[str] = []
    has_meshnet_profile = installed is not None and installed.profile == "meshnet"
    spec = load_pod_spec(
        text, file_name, warn=notices.append, plugin_profile="meshnet" if has_meshnet_profile else None
    )
    if isinstance(spec, Spec):
        return KnownSpecs((_with_facts_of_set_up(spec, installed),), SpecOrigin.MANIFEST, tuple(notices))
    problem = f"{file_name} has no spec: {spec.reason}"
    if installed is None:
        raise UsageError(problem, hint="pass the manifest of an intercepted pod, or a SPEC")
    # The CNI plugin can have a spec of its own for such pods.
    return KnownSpecs((installed,), SpecOrigin.RULES, (f"{problem}. The spec is read from the rules themselves",))


def _with_facts_of_set_up(spec: Spec, installed: Spec | None) -> Spec:
    """Fill in what a manifest leaves to the program that writes the rules: resolvers, the node and the families."""
    if installed is None:
        return spec
    # A recorded spec still says "node", and the record's facts have the addresses.
    if spec.inbound.excludes_node and installed.inbound.exclude_sources and not installed.inbound.excludes_node:
        spec = replace(spec, inbound=replace(spec.inbound, exclude_sources=installed.inbound.exclude_sources))
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        spec = replace(spec, dns=replace(spec.dns, resolvers=installed.dns.resolvers))
    if installed.families == "auto":
        return spec
    wanted = (4, 6) if spec.families == "auto" else spec.families
    in_use = [family for family in wanted if any(address.is_reachable for address in addresses(family))]
    return replace(spec, families=tuple(sorted({*installed.families, *in_use})))
