"""The changes that options such as --proxy-protocol make to a spec, and how a later run takes them back."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from meshnet.core.model.errors import UsageError
from meshnet.core.model.spec import ALL, NODE, Inbound, Spec
from meshnet.core.spec.document import to_brief_document, to_document
from meshnet.core.spec.host_defaults import INFERRED_SECTIONS
from meshnet.core.spec.load import load_data
from meshnet.core.spec.warnings import SUGGESTED_PASSTHROUGH, has_loopback_passthrough
from meshnet.kube.inject.containers import READY_PORT
from meshnet.kube.inject.options import Options
from meshnet.kube.inject.rule_check import TEST_PORT, choose_port
from meshnet.kube.objects import Object, mapping_at, value_at

Edits = dict[str, Any]
"""Values by path, which is a section or SECTION.KEY. None stands for the default."""


def edit_spec(options: Options, probed_ports: Collection[int]) -> tuple[Spec, Edits]:
    """Return the spec that the pod gets, and the edits that restore ``options.spec``. Raises SpecError."""
    edits = _edits(options, probed_ports)
    spec, undo = _edited(options, edits)
    is_envoy = bool(options.envoy)
    if options.cni and spec.profile != "istio" and choose_port(spec, is_envoy=is_envoy) is None:
        testable, its_undo = _edited(options, edits | {"inbound.validationPort": TEST_PORT})
        if choose_port(testable, is_envoy=is_envoy) is not None:
            return testable, its_undo
    return spec, undo


def _edited(options: Options, edits: Edits) -> tuple[Spec, Edits]:
    if not edits:
        return options.spec, {}
    document = to_brief_document(options.spec)
    undo = {path: value_at(document, *path.split(".")) for path in edits}
    return load_edited(document, edits, options.header.flag if options.header else "spec"), undo


def load_edited(document: Object, edits: Edits, name: str) -> Spec:
    """Load a document that inject wrote. In it, a missing section has its defaults, even if 0.2.0 left it out."""
    for path, value in edits.items():
        section, _, key = path.partition(".")
        entries = value or {}
        if key:
            entries = {other: entry for other, entry in mapping_at(document, section).items() if other != key}
            entries |= {} if value is None else {key: value}
        document = document | {section: entries}
    return load_data({section: {} for section in INFERRED_SECTIONS} | document, name)


def intercepts(inbound: Inbound, port: int) -> bool:
    is_listed = inbound.ports == ALL or any(ports.covers(port) for ports in inbound.ports)
    return inbound.active and is_listed and not any(ports.covers(port) for ports in inbound.exclude_ports)


def _edits(options: Options, probed_ports: Collection[int]) -> Edits:
    spec = options.spec
    inbound = options.spec.inbound
    edits: Edits = {}
    if options.leaves_outbound_alone:
        edits |= {"outbound": {"mode": "none"}, "dns": None}
    if header := options.header:
        if not inbound.active:
            raise UsageError(f"{header.flag} needs inbound traffic, but the spec intercepts none", "set inbound.mode")
        edits |= {"inbound.clientAddress": header.client_address, "inbound.trustedPeers": list(header.peers)}
    if header and spec.profile != "istio":
        if (
            has_loopback_passthrough(spec) and not options.envoy
        ):  # IPv6 clients of an IPv4 load balancer would look local
            edits["passthrough.ipv4"] = SUGGESTED_PASSTHROUGH
        is_probed = any(intercepts(inbound, port) for port in probed_ports)
        if options.proxy_protocol and is_probed and not inbound.excludes_node:
            edits["inbound.excludeSources"] = [*_inbound_list(spec, "excludeSources"), NODE]  # probes have no header
    needs_header = (header or inbound).client_address == "proxy-protocol"
    may_refuse_probe = options.envoy and (needs_header or "max-connections" in options.limits)
    if may_refuse_probe and intercepts(inbound, READY_PORT):  # the embedded proxy recognises its own probes
        edits["inbound.excludePorts"] = [*_inbound_list(spec, "excludePorts"), READY_PORT]
    return edits


def _inbound_list(spec: Spec, key: str) -> list[Any]:
    return list(to_document(spec)["inbound"][key])
