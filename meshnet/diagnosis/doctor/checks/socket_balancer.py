"""Report an eBPF program that replaces a Service's address in connect(), before the rules can match it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.model.observed.connect_hooks import BYPASS, FIX, HIDDEN_SERVICE, UNTESTED
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.questions import ask
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.report import SOCKET_BALANCER, Finding


def check_socket_balancer(system: System, answers: Sequence[Answer]) -> Iterator[Finding]:
    """The balancer matters only where outbound connections have a proxy."""
    hooks = system.snapshot.connect_hooks
    if not any(entry.question.hop and entry.question.direction == "outbound" for entry in answers):
        return
    rewrites = [rewrite for rewrite in hooks.rewrites if rewrite.family == system.family]
    for rewrite in rewrites:
        is_meant = _is_intercepted(system, rewrite.service, rewrite.service_port)
        if is_meant and not _is_intercepted(system, rewrite.backend, rewrite.backend_port):
            yield Finding(SOCKET_BALANCER, system.family, BYPASS, (str(rewrite),), FIX)
            return
    if rewrites:
        details = (str(rewrites[0]), "so the proxy can't apply a Service's routes")
        yield Finding(SOCKET_BALANCER, system.family, HIDDEN_SERVICE, details, FIX, severity="warning")
    elif hooks.is_untested:
        yield Finding(SOCKET_BALANCER, None, UNTESTED, (), f"if it balances Services, {FIX}", severity="note")


def _is_intercepted(system: System, address: int, port: int) -> bool:
    return ask(system, system.outbound_flow("tcp", address, port)).hop is not None
