"""Handlers for the CNI verbs (specification 1.1.0, section 2). Each returns the text for standard output."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from meshnet.cni.plugin import result
from meshnet.cni.plugin.attachments import Attachment, AttachmentStore
from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.id_map import require_mapped_uids_and_gids
from meshnet.cni.plugin.log import Logger
from meshnet.cni.plugin.plans import SavedPlans
from meshnet.cni.plugin.pod_netns import open_pod_netns, run_in_netns
from meshnet.cni.plugin.podinfo import parse_pod_identity
from meshnet.cni.plugin.selection import Decision, decide
from meshnet.cni.protocol import BAD_NAMESPACE, DRIFTED, NOT_AVAILABLE, Request
from meshnet.kernel.facts import gather_facts
from meshnet.kernel.netns import Namespace
from meshnet.model.errors import CniError
from meshnet.model.spec import Spec
from meshnet.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.reconciler.session import Session
from meshnet.spec.document import to_document
from meshnet.spec.jsontext import encode

Handler = Callable[[Request, Config, Logger], str]

MAX_DIFFERENCES = 50
"""Limits the output of CHECK. A hostile pod can create any number of differences."""


def add(request: Request, config: Config, logger: Logger) -> str:
    """Handle ADD: apply the pod's rules if it should be intercepted, and return the previous plugin's result.

    Raises CniError if the rules cannot be applied, so that the pod does not start with its traffic bypassing the proxy.
    """
    previous_result = _previous_result(request, config)
    reply = encode(result.convert_result(previous_result, config.version))
    decision = decide(config, request)
    log_prefix = decision.pod or request.container
    if decision.spec is None:
        logger.info(f"{log_prefix}: not intercepted: {decision.reason}")
        return reply
    for line in decision.overrides:
        logger.warn(f"{log_prefix}: {line}")
    store = AttachmentStore(config.state_dir)
    with open_pod_netns(request.netns) as namespace:
        _reject_namespace_of_other_container(request, config, store, namespace)
        spec = _spec_for_namespace(decision, namespace)
        store.save(
            Attachment(
                config.network,
                request.container,
                request.interface,
                request.netns,
                namespace.device,
                namespace.inode,
                decision.pod,
                to_document(spec),
                request.arguments.get("K8S_POD_UID", ""),
            )
        )
        log_lines = run_in_netns(namespace, lambda session: _apply_spec(session, spec, config), config.backend)
    for line in log_lines:
        logger.debug(f"{log_prefix}: {line}")
    logger.info(f"{log_prefix}: intercepted: {decision.reason}")
    return reply


def check(request: Request, config: Config, logger: Logger) -> str:
    """Handle CHECK: raise CniError (DRIFTED) if the pod treats traffic unlike the spec that ADD applied."""
    _previous_result(request, config)
    store = AttachmentStore(config.state_dir)
    record = store.find(config.network, request.container, request.interface)
    decision = _expected_decision(request, config, record)
    if decision.spec is None:
        logger.info(f"{request.container}: nothing to check: {decision.reason}")
        return ""
    with open_pod_netns(request.netns) as namespace:
        if record is not None and not record.is_in_namespace(namespace.device, namespace.inode):
            raise CniError(
                BAD_NAMESPACE,
                f"CNI_NETNS ({request.netns}) is not the network namespace recorded for container {request.container}",
            )
        _reject_namespace_of_other_container(request, config, store, namespace)
        spec = _spec_for_namespace(decision, namespace)
        drift = run_in_netns(namespace, lambda session: list(session.changes(spec).differences))
        if drift:
            from meshnet.cni.plugin import traffic  # loads the simulator, which a pod with unchanged rules doesn't need

            drift = run_in_netns(
                namespace, lambda session: drift if traffic.treats_traffic_differently(session, spec) else []
            )
    if drift:
        count = f"{len(drift)} difference{'s' if len(drift) != 1 else ''}"
        lines = [printable(line, MAX_DISPLAY_LENGTH) for line in drift[:MAX_DIFFERENCES]]
        truncation_note = [f"and {len(drift) - len(lines)} more"] if len(drift) > len(lines) else []
        legend = "+ means missing, - means unexpected"
        message = f"the pod's rules have changed ({count}; {legend}). First difference: {lines[0]}"
        raise CniError(DRIFTED, message, "\n".join([*lines, *truncation_note]))
    return ""


def gc(request: Request, config: Config, logger: Logger) -> str:
    """Handle GC: delete the records of attachments that the runtime no longer lists."""
    del request
    from meshnet.cni.plugin import cleanup

    return cleanup.collect_garbage(config, logger)


def status(request: Request, config: Config, logger: Logger) -> str:
    """Handle STATUS: apply rules in a temporary namespace, and raise CniError (NOT_AVAILABLE) if that fails."""
    del request
    from meshnet.cni.plugin.readiness import find_readiness_problems

    if problems := find_readiness_problems(config, logger):
        raise CniError(NOT_AVAILABLE, f"cannot apply rules on this node: {problems[0]}", "\n".join(problems))
    return ""


HANDLERS: dict[str, Handler] = {"ADD": add, "CHECK": check, "GC": gc, "STATUS": status}


def _apply_spec(session: Session, spec: Spec, config: Config) -> list[str]:
    """Apply the spec and return lines for the debug log."""
    require_mapped_uids_and_gids(spec)
    session.saved_plans = SavedPlans(config.state_dir)
    receipt = session.apply(spec)
    log_lines = [f"backend {session.backend}: {session.reason}", session.lock_warning, *receipt.notices]
    change_count = len(receipt.changes.differences)
    return [*filter(None, log_lines), f"{change_count} changes"]


def _previous_result(request: Request, config: Config) -> dict[str, Any]:
    """Return the previous plugin's result. Multus runs the plugin as a pod's extra network, which starts with none."""
    if config.raw.get("prevResult") is None and parse_pod_identity(request) is not None:
        return {}
    return result.require_prev_result(config.raw)


def _spec_for_namespace(decision: Decision, namespace: Namespace) -> Spec:
    assert decision.spec is not None
    if decision.dual_stack is None:
        return decision.spec
    with namespace.entered():
        return decision.spec_for(gather_facts(namespace.fd_ref))


def _expected_decision(request: Request, config: Config, record: Attachment | None) -> Decision:
    """Return the decision that CHECK compares the rules with.

    It normally comes from ADD's record. A pod that predates the plugin has no record, so it gets the decision that ADD
    would make now.
    """
    if record is not None and record.spec is not None:
        from meshnet.spec.load import load_data

        return Decision(load_data(record.spec, "recorded spec"), "recorded")
    return decide(config, request)


def _reject_namespace_of_other_container(
    request: Request, config: Config, store: AttachmentStore, namespace: Namespace
) -> None:
    """Raise CniError if the plugin has already set up this network namespace for a different container.

    Namespaces are compared by both inode and path, because the kernel reuses inode numbers.
    """
    key = (config.network, request.container, request.interface)
    for other in store.others_in_namespace(namespace.device, namespace.inode, exclude=key):
        if other.container != request.container and other.netns == request.netns:
            raise CniError(BAD_NAMESPACE, f"CNI_NETNS ({request.netns}) already belongs to container {other.container}")
