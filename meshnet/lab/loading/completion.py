"""Complete a scenario from its specs and steps, so that its file needn't repeat their ports and families."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from meshnet.core.model.spec import Spec
from meshnet.lab.scenario import ENVOY_ERROR, Step, Variant
from meshnet.lab.spec_defaults import Default, application_uid, intercepted_port, proxy_ports, replaces_default_port
from meshnet.lab.testbed.topology import Layout

CLOSED_PORT_OUTCOMES = ("refused", "reset", ENVOY_ERROR)


def complete_variants(variants: Sequence[Variant]) -> tuple[Variant, ...]:
    """Return the variants with defaults that fit their specs, and with an application on the ports of their steps."""
    variants = [_with_checked_families(_with_spec_defaults(variant)) for variant in variants]
    # Where the fix gets an answer, the problem must fail because of its rules, and not for lack of a server.
    shared_ports = [port for variant in variants for port in _answering_ports(variant)]
    return tuple(_with_application_ports(variant, shared_ports) for variant in variants)


def complete_layout(layout: Layout, variants: Sequence[Variant]) -> Layout:
    """Return the layout with a node, if a step leaves the pod for a Service that leads back to it."""
    steps = (step for variant in variants for step in variant.steps)
    if any(step.is_to_service and not step.is_from_outside for step in steps):
        return replace(layout, shape="node")
    return layout


def _with_spec_defaults(variant: Variant) -> Variant:
    steps = tuple(replace(step, port=53) if _needs_dns_port(step) else step for step in variant.steps)
    spec = variant.interception
    if spec is None:
        return replace(variant, steps=steps)
    application = variant.application
    if isinstance(application.uid, Default):
        application = replace(application, uid=application_uid(spec))
    has_chosen_port_80 = 80 in application.ports and not application.has_default_ports
    if replaces_default_port(spec) and not (has_chosen_port_80 or variant.sidecar.front_port):
        port = intercepted_port(spec)
        steps = tuple(replace(step, port=port) if _needs_intercepted_port(variant, step) else step for step in steps)
    return replace(variant, application=application, steps=steps)


def _needs_dns_port(step: Step) -> bool:
    return step.do == "dns" and isinstance(step.port, Default)


def _needs_intercepted_port(variant: Variant, step: Step) -> bool:
    is_inbound_tcp = variant.server_host(step) == "pod" and step.transport == "tcp"
    return is_inbound_tcp and isinstance(step.port, Default) and step.through != "direct"


def _with_checked_families(variant: Variant) -> Variant:
    """Leave out a family in which no step would check anything, because the steps have addresses of the other."""
    families = tuple(family for family in variant.families if any(step.expect for step in variant.steps_in(family)))
    return replace(variant, families=families or variant.families)


def _answering_ports(variant: Variant) -> Iterator[int]:
    """Yield the pod's ports on which the steps expect a server."""
    for step in variant.steps:
        if step.needs_server and variant.server_host(step) == "pod" and step.expect not in CLOSED_PORT_OUTCOMES:
            yield from step.server_ports


def _with_application_ports(variant: Variant, shared_ports: Sequence[int]) -> Variant:
    application = variant.application
    if variant.sidecar.front_port or application.host != "pod":  # the steps' ports lead to another port or host
        return variant
    spec = variant.interception
    taken = proxy_ports(spec or Spec())
    if application.has_default_ports:
        main_port = intercepted_port(spec) if spec else 80
        ports = [port for port in (80, main_port, *shared_ports) if port not in taken]
    else:
        ports = [*application.ports, *(port for port in _answering_ports(variant) if port not in taken)]
    return replace(variant, application=replace(application, ports=tuple(dict.fromkeys(ports))))
