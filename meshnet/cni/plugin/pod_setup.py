"""Writes and checks the rules of a pod in the mesh, for ADD and CHECK."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any

from meshnet.cni.plugin.attachments import Attachment, AttachmentStore
from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.id_map import require_mapped_uids_and_gids
from meshnet.cni.plugin.log import Logger
from meshnet.cni.plugin.plans import SavedPlans, Setup
from meshnet.cni.plugin.pod_netns import open_pod_netns, run_in_netns
from meshnet.cni.plugin.selection import Candidate, Decision
from meshnet.cni.protocol import BAD_NAMESPACE, Request
from meshnet.core.kernel.facts import gather_facts
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import CniError
from meshnet.core.model.plan import Receipt, ReusablePlan
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.jsontext import decode, encode

if TYPE_CHECKING:
    from meshnet.cni.plugin.traffic import Drift
    from meshnet.core.model.spec import Spec


def apply_decision(request: Request, config: Config, logger: Logger, candidate: Candidate, decision: Decision) -> None:
    """Compile and apply the decision's spec, and save its plan for pods with equal settings."""
    from meshnet.core.spec.document import to_document

    log_prefix = decision.pod or request.container
    for line in decision.overrides:
        logger.warn(f"{log_prefix}: {line}")
    with open_pod_netns(request.netns) as namespace:
        spec = _spec_for_namespace(decision, namespace)
        spec_warnings = _spec_warnings(spec)
        for line in spec_warnings:
            logger.warn(f"{log_prefix}: {line}")
        document = to_document(spec)
        _record(request, config, namespace, decision.pod, document)

        def save_plan(session: Session, reusable: ReusablePlan) -> None:
            if decision.spec_for(session.facts) != spec:
                return  # an address has come or gone meanwhile
            is_named_after_pod = spec.name == candidate.name
            warnings = (*decision.overrides, *spec_warnings)
            setup = Setup(reusable, encode(document), is_named_after_pod, decision.reason, warnings)
            SavedPlans(config.state_dir).keep(_settings(config, candidate), setup)

        def apply(session: Session) -> list[str]:
            require_mapped_uids_and_gids(spec)
            session.on_reusable_plan = partial(save_plan, session)
            session.pending_sysctls = candidate.mark_sysctls
            session.warn_about_sysctls(spec)
            receipt = session.apply(spec)
            return _log_lines(session, receipt)

        log_lines = run_in_netns(namespace, apply, config.backend)
    _log_success(logger, log_prefix, log_lines, decision.reason)


def repeat_earlier_setup(request: Request, config: Config, logger: Logger, candidate: Candidate) -> bool:
    """Repeat the setup of a pod with equal settings. Return False if there is none that fits this namespace."""
    setup = SavedPlans(config.state_dir).find(_settings(config, candidate))
    if setup is None:
        return False

    def repeat(session: Session) -> list[str]:
        session.pending_sysctls = candidate.mark_sysctls
        receipt = session.repeat(setup.reusable)
        return _log_lines(session, receipt) if receipt else []

    document = decode(setup.document)
    if setup.is_named_after_pod:
        document["name"] = candidate.name
    with open_pod_netns(request.netns) as namespace:
        _record(request, config, namespace, candidate.pod, document)
        log_lines = run_in_netns(namespace, repeat, config.backend)
    if not log_lines:
        return False
    log_prefix = candidate.pod or request.container
    for line in setup.overrides:
        logger.warn(f"{log_prefix}: {line}")
    _log_success(logger, log_prefix, [*log_lines, "debug reused the plan of an earlier pod"], setup.reason)
    return True


def find_drift(request: Request, config: Config, decision: Decision, record: Attachment | None) -> Drift | None:
    """Return how the pod differs from the decision's spec, or None if nothing has touched its rules."""
    from meshnet.judge.untouched import is_untouched

    with open_pod_netns(request.netns) as namespace:
        if record is not None and not record.is_in_namespace(namespace.device, namespace.inode):
            raise CniError(
                BAD_NAMESPACE,
                f"CNI_NETNS ({request.netns}) is not the network namespace recorded for container {request.container}",
            )
        _reject_namespace_of_other_container(request, config, AttachmentStore(config.state_dir), namespace)
        spec = _spec_for_namespace(decision, namespace)
        if run_in_netns(namespace, lambda session: ["untouched"] if is_untouched(session, spec) else []):
            return None
        # This loads the simulator. It can't be loaded in a session, which may be in the pod's user namespace.
        from meshnet.cni.plugin import traffic

        lines = run_in_netns(namespace, lambda session: traffic.find_drift(session, spec).to_lines())
        return traffic.Drift.from_lines(lines)


def _settings(config: Config, candidate: Candidate) -> object:
    """Return everything that ``Candidate.decide`` reads, except the pod's name."""
    return config.interception, candidate.manifest, candidate.source, bool(candidate.name), candidate.mark_sysctls


def _record(request: Request, config: Config, namespace: Namespace, pod: str, document: dict[str, Any]) -> None:
    """Record the attachment. This comes before the rules, so that GC finds an ADD that failed."""
    store = AttachmentStore(config.state_dir)
    _reject_namespace_of_other_container(request, config, store, namespace)
    attachment = Attachment(
        network=config.network,
        container=request.container,
        interface=request.interface,
        netns=request.netns,
        device=namespace.device,
        inode=namespace.inode,
        pod=pod,
        spec=document,
        uid=request.arguments.get("K8S_POD_UID", ""),
    )
    store.save(attachment)


def _spec_warnings(spec: Spec) -> tuple[str, ...]:
    is_to_loopback = spec.inbound.connect_to == "loopback"  # for the usual 127.0.0.6, every pod would warn
    if not (is_to_loopback or 0 in (*spec.sidecar.uids, *spec.sidecar.gids)):
        return ()
    from meshnet.core.spec.warnings import local_client_warnings, root_sidecar_warnings

    return (*(local_client_warnings(spec) if is_to_loopback else ()), *root_sidecar_warnings(spec))


def _log_lines(session: Session, receipt: Receipt) -> list[str]:
    """Return the session's lines for the log. Each starts with its level, because a child process returns only text."""
    lines = [f"debug backend {session.backend}: {session.reason}"]
    if session.lock_warning:
        lines.append(f"debug {session.lock_warning}")
    for notice in session.notices:
        level = "warn" if notice.is_warning else "debug"
        lines.append(f"{level} {notice.text}")
    return [*lines, f"debug {len(receipt.changes.differences)} changes"]


def _log_success(logger: Logger, prefix: str, log_lines: list[str], reason: str) -> None:
    for line in log_lines:
        level, _, text = line.partition(" ")
        log = logger.warn if level == "warn" else logger.debug
        log(f"{prefix}: {text}")
    logger.info(f"{prefix}: intercepted: {reason}")


def _spec_for_namespace(decision: Decision, namespace: Namespace) -> Spec:
    assert decision.spec is not None
    if decision.dual_stack is None:
        return decision.spec
    with namespace.entered():
        return decision.spec_for(gather_facts(namespace.fd_ref))


def _reject_namespace_of_other_container(
    request: Request, config: Config, store: AttachmentStore, namespace: Namespace
) -> None:
    """Raise CniError if the plugin has already set up this network namespace for a different container.

    Namespaces are compared by both inode and path, because the kernel reuses inode numbers. ADD deletes the record of
    an earlier namespace with this inode.
    """
    key = (config.network, request.container, request.interface)
    for other in store.others_in_namespace(namespace.device, namespace.inode, exclude=key):
        if other.container != request.container and other.netns == request.netns:
            raise CniError(BAD_NAMESPACE, f"CNI_NETNS ({request.netns}) already belongs to container {other.container}")
        # CRI-O sends no DEL to a plugin in the network's folder. The kernel soon reuses a dead namespace's inode.
        if request.verb == "ADD" and other.container != request.container and not os.path.lexists(other.netns):
            store.delete(other.network, other.container, other.interface)
