"""Handlers for the CNI verbs (specification 1.1.0, section 2). Each returns the text for standard output.

The code that reads and writes rules is imported late, so that a pod outside the mesh never loads it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from meshnet.cni.plugin import result
from meshnet.cni.plugin.attachments import Attachment, AttachmentStore
from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.log import Logger
from meshnet.cni.plugin.podinfo import parse_pod_identity
from meshnet.cni.plugin.selection import Decision, decide, read_pod, with_sysctls_from_api
from meshnet.cni.protocol import DRIFTED, NOT_AVAILABLE, Request
from meshnet.core.model.errors import CniError
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.spec.jsontext import encode

Handler = Callable[[Request, Config, Logger], str]

MAX_DIFFERENCES = 50
"""Limits the output of CHECK. A hostile pod can create any number of differences."""


def add(request: Request, config: Config, logger: Logger) -> str:
    """Handle ADD: apply the pod's rules if it should be intercepted, and return the previous plugin's result.

    Raises CniError if the rules cannot be applied, so that the pod does not start with its traffic bypassing the proxy.
    """
    previous_result = _previous_result(request, config)
    reply = encode(result.convert_result(previous_result, config.version))
    candidate = read_pod(config, request)
    if isinstance(candidate, Decision):
        _log_skip(request, logger, candidate)
        return reply
    from meshnet.cni.plugin import pod_setup

    candidate = with_sysctls_from_api(config, request, candidate)
    if pod_setup.repeat_earlier_setup(request, config, logger, candidate):
        return reply
    decision = candidate.decide(config)
    if decision.spec is None:
        _log_skip(request, logger, decision)
    else:
        pod_setup.apply_decision(request, config, logger, candidate, decision)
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
    from meshnet.cni.plugin import pod_setup

    drift = pod_setup.find_drift(request, config, decision, record)
    if drift is not None and drift.warning:
        logger.warn(f"{request.container}: {drift.warning}")
    if drift:
        raise _drift_error(drift.differences, drift.diversion)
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
    from meshnet.cni.plugin.recent_status import RecentStatus

    recent_status = RecentStatus(config)  # before the trial, so that a change during it is noticed
    if problems := find_readiness_problems(config, logger):
        raise CniError(NOT_AVAILABLE, f"cannot apply rules on this node: {problems[0]}", "\n".join(problems))
    recent_status.record_success()
    return ""


HANDLERS: dict[str, Handler] = {"ADD": add, "CHECK": check, "GC": gc, "STATUS": status}


def _drift_error(differences: list[str], diversion: str) -> CniError:
    count = "1 difference" if len(differences) == 1 else f"{len(differences)} differences"
    lines = [printable(line, MAX_DISPLAY_LENGTH) for line in differences[:MAX_DIFFERENCES]]
    if len(differences) > MAX_DIFFERENCES:
        lines.append(f"and {len(differences) - MAX_DIFFERENCES} more")
    if diversion:
        return CniError(DRIFTED, diversion, "\n".join(lines))
    legend = "+ means missing, - means unexpected"
    message = f"the pod's rules have changed ({count}; {legend}). First difference: {lines[0]}"
    return CniError(DRIFTED, message, "\n".join(lines))


def _log_skip(request: Request, logger: Logger, decision: Decision) -> None:
    logger.info(f"{decision.pod or request.container}: not intercepted: {decision.reason}")


def _previous_result(request: Request, config: Config) -> dict[str, Any]:
    """Return the previous plugin's result. Multus runs the plugin as a pod's extra network, which starts with none."""
    if config.raw.get("prevResult") is None and parse_pod_identity(request) is not None:
        return {}
    return result.require_prev_result(config.raw)


def _expected_decision(request: Request, config: Config, record: Attachment | None) -> Decision:
    """Return the decision that CHECK compares the rules with.

    It normally comes from ADD's record. A pod that predates the plugin has no record, so it gets the decision that ADD
    would make now.
    """
    if record is not None and record.spec is not None:
        from meshnet.core.spec.load import load_data

        return Decision(load_data(record.spec, "recorded spec"), "recorded")
    return decide(config, request)
