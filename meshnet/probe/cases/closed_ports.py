"""Adapt the probes to ``inbound.refuseClosedPorts``, under which a SYN's outcome depends on the pod's listeners.

No test listener opens a port beside a running proxy for these probes, because an application may be about to need it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import Probe

SPEC_FIELD = "inbound.refuseClosedPorts"
NO_CLOSED_PORT = "an application listens on each intercepted port that was tried"
PROVEN_RULES = {
    "tproxy": ("mangle.in.closed-port.accept",),
    "redirect": ("mangle.in.closed-port.mark", "filter.input.closed-port.reset"),
}
"""The rules without which the proxy would accept a probe for a closed port, by ``inbound.mode``."""


def with_real_listeners(
    probes: Iterable[Probe], listeners: Sequence[ListeningSocket], predict: Callable[[Flow], Prediction]
) -> Iterator[Probe]:
    """Yield the probes with the predictions that hold for these listeners. An open port gets no probe as closed."""
    for probe in probes:
        flow = probe.flow
        if flow.to_closed_port:
            continue  # the same flow is among the others
        closed = replace(flow, to_closed_port=True)
        predicted = predict(closed)
        if predicted.reason == SPEC_FIELD and not any(_accepts(listener, flow) for listener in listeners):
            yield Probe(f"{probe.name}, closed", closed, predicted, probe.link_index)
        else:
            yield probe


def _accepts(listener: ListeningSocket, flow: Flow) -> bool:
    has_address = flow.family in listener.families and listener.address in (None, flow.destination)
    return (listener.transport, listener.port) == ("tcp", flow.port) and has_address
