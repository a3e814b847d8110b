"""Step 1: find the specs of a namespace for which the caller has none."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.plan import Plan
from meshnet.core.model.spec import ALL, Profile, Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.value import replace
from meshnet.core.reconciler.counters import sum_by_rule_id
from meshnet.core.reconciler.read_record import Record, RecordError, read_record
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.host.store import read_store
from meshnet.host.store_format import StoredSpec
from meshnet.host.user_files import with_absolute_lists
from meshnet.host.written_facts import with_written_facts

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


def find_record(session: Session, installed: Plan) -> tuple[Record | None, str]:
    """Return the pod's record, or else what is wrong with it, which also becomes a warning of the session."""
    try:
        return read_record(installed), ""
    except RecordError as error:
        problem = f"ignoring the pod's record, because {error}"
        session.warn(problem)
        return None, problem


def find_specs(session: Session) -> KnownSpecs:
    """Return the specs from the store, the pod's record, or else the rules. Raises UsageError if there are none."""
    if entries := read_store(session.namespace).specs:
        return KnownSpecs(tuple(map(with_origin, entries)), SpecOrigin.STORE)
    record, _ = find_record(session, session.installed_plan())
    if spec := _load_spec(session, record):
        return KnownSpecs((spec,), SpecOrigin.RECORD, tuple(_uncovered_directions(spec)))
    if spec := spec_of_rules(session):
        limits = () if record else (FROM_RULES,)  # a record's checksum shows any loss
        return KnownSpecs((spec,), SpecOrigin.RULES, (*limits, *_uncovered_directions(spec)))
    raise UsageError(f"{NO_SPEC}, and it has no rules from meshnet", hint=NO_SPEC_HINT)


def find_pod_spec(session: Session) -> tuple[Spec, SpecOrigin]:
    """Return the one spec of a pod, and its source. Raises UsageError if there is none, or the namespace is a host."""
    known = find_specs(session)
    if known.origin is SpecOrigin.STORE:
        session.facts = with_written_facts(session.facts, read_store(session.namespace))
    spec = pod_spec(known.specs)
    if spec is None:
        raise UsageError(f"{session.namespace_ref} has the specs of a host, and not that of a pod")
    return spec, known.origin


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
    """Return the spec in a pod's record, or None. A record that can't be used leaves a warning in the session."""
    record, _ = find_record(session, session.installed_plan())
    return _load_spec(session, record)


def _load_spec(session: Session, record: Record | None) -> Spec | None:
    try:
        return record.load_spec() if record and record.has_spec else None
    except RecordError as error:
        session.warn(f"ignoring the spec in the pod's record, because {error}")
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


def from_manifest(session: Session, load: Callable[[Profile | None], Spec | str]) -> KnownSpecs:
    """Return the spec in a pod's manifest. ``load`` gets the plugin's profile, and returns it or why there is none."""
    installed = _installed_spec(session)
    has_meshnet_profile = installed is not None and installed.profile == "meshnet"
    spec = load("meshnet" if has_meshnet_profile else None)
    if isinstance(spec, Spec):
        return KnownSpecs((_with_facts_of_set_up(spec, installed),), SpecOrigin.MANIFEST)
    if installed is None:
        raise UsageError(spec, hint="pass the manifest of an intercepted pod, or a SPEC")
    # The CNI plugin can have a spec of its own for such pods.
    known = find_specs(session)
    return KnownSpecs(known.specs, known.origin, (f"{spec}. The spec is read from the pod itself",))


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
