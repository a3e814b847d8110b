"""``verify`` knows every field of a pod's spec: it recovers the field from the rules, and has a probe for it."""

import pytest

from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.render.plan import render
from meshnet.core.spec.document import to_document
from meshnet.core.spec.fields import FIELDS
from meshnet.core.spec.load import load_data
from meshnet.core.spec.recover.fields import recover_spec
from meshnet.core.spec.shapes import Section
from meshnet.diagnosis.subject import rules_from_spec
from meshnet.probe.cases.flows import generate_probes
from tests.unit.probe.layouts import make_layout

EXAMPLES = {
    "profile": "istio",
    "families": ["ipv6"],
    "sidecar.uids": [101],
    "sidecar.gids": [102],
    "sidecar.mark": 0x700,
    "inbound.mode": "redirect",
    "inbound.port": 4143,
    "inbound.ports": [8080],
    "inbound.excludePorts": [9090],
    "inbound.excludeSources": ["198.51.100.0/24"],
    "inbound.tunnelPort": 4144,
    "inbound.originalSource": False,
    "inbound.connectTo": "loopback",
    "inbound.ownPod": False,
    "inbound.udpPort": 4145,
    "inbound.udpPorts": [443],
    "inbound.validationPort": 15002,
    "inbound.refuseClosedPorts": True,
    "outbound.mode": "none",
    "outbound.port": 4140,
    "outbound.udpPort": 4141,
    "outbound.cidrs": ["10.96.0.0/12"],
    "outbound.excludeCidrs": ["10.96.7.0/24"],
    "outbound.ports": [8443],
    "outbound.excludePorts": [5432],
    "outbound.groups": [2000],
    "outbound.excludeGroups": [3000],
    "outbound.excludeUsers": [{"uids": [4000], "ports": [25], "transport": "tcp"}],
    "outbound.loopbackCidr": "127.0.0.128/25",
    "outbound.loopbackPorts": [6379],
    "outbound.otherwise": "reject",
    "outbound.users": [1234],
    "dns.capture": "all",
    "dns.port": 5353,
    "dns.resolvers": ["10.96.0.11"],
    "interfaces.exclude": ["net1"],
    "interfaces.guest": ["net1"],
    "interfaces.networks": [{"interface": "net1", "cidrs": ["198.18.1.0/24"]}],
    "passthrough.ipv4": "192.0.2.6",
    "passthrough.ipv6": "fd00::6",
    "marks.inbound": 0x10,
    "marks.outbound": 0x20,
    "marks.mask": 0xFFFF,
    "marks.connection": 0x30,
    "routing.table": 77,
    "dropInvalid": True,
    "enrol": "any-segment",
    "nftables.table": "mesh",
}
"""A value for each field that differs from its default."""

CONTEXTS = {
    "inbound.connectTo": {"inbound.ports": [8080]},
    "inbound.udpPorts": {"inbound.udpPort": 4145},
    "outbound.ports": {"outbound.cidrs": []},
    "outbound.loopbackCidr": {"outbound.cidrs": ["127.0.0.0/24"]},
    "dns.port": {"dns.capture": "all"},
    "dns.resolvers": {"dns.capture": "resolvers", "dns.resolvers": ["10.96.0.10"]},
    "passthrough.ipv6": {"families": ["ipv6"]},
    "marks.connection": {"outbound.mode": "tproxy"},
}
"""The other settings that a field needs to have an effect."""

FOR_HOSTS = "it is for hosts, whose specs are stored and have probes of their own"
EXEMPT = {
    "name": "it doesn't affect traffic",
    **dict.fromkeys(("inbound.clientAddress", "inbound.trustedPeers"), "only the proxy reads it"),
    **dict.fromkeys(("outbound.cgroups", "outbound.originalSource", "outbound.originalPort"), FOR_HOSTS),
    **dict.fromkeys(("routing.returnPath", "routing.replyVia", "routing.replyPorts"), FOR_HOSTS),
    **dict.fromkeys(("routing.replyMacs", "routing.replyTable"), FOR_HOSTS),
}
EXEMPT_FROM_RECOVERY = {"inbound.refuseClosedPorts": "every pod that has it also has a record of its spec"}
WITHOUT_OWN_PROBE = {
    **dict.fromkeys(("inbound.mode", "inbound.port", "outbound.port"), "each intercepted probe must arrive there"),
    **dict.fromkeys(("marks.outbound", "marks.connection", "marks.mask", "routing.table"), "other probes depend on it"),
    **dict.fromkeys(("profile", "nftables.table"), "it changes how the rules are written, not what they should do"),
    **dict.fromkeys(("dropInvalid", "enrol"), "it is about later packets of a connection, and these are first packets"),
}


def field_paths():
    for field in FIELDS:
        if isinstance(field.shape, Section):
            yield from (f"{field.key}.{inner.key}" for inner in field.shape.fields)
        else:
            yield field.key


def section_of(document, path):
    """Return the mapping that holds a field, and the field's key."""
    name, _, key = path.rpartition(".")
    return document.setdefault(name, {}) if name else document, key


def specs_without_and_with(path):
    context = {"families": ["ipv4"], **CONTEXTS.get(path, {})}
    for settings in (context, context | {path: EXAMPLES[path]}):
        document = {}
        for other_path, value in settings.items():
            section, key = section_of(document, other_path)
            section[key] = value
        yield load_data(document, "spec")


def test_every_field_has_an_example_or_is_exempt():
    assert sorted([*EXAMPLES, *EXEMPT]) == sorted(field_paths()), "see 'Add a spec field' in architecture.md"


@pytest.mark.parametrize("path", [path for path in EXAMPLES if path not in EXEMPT_FROM_RECOVERY])
def test_the_field_is_recovered_from_the_rules(path):
    plain, spec = specs_without_and_with(path)
    assert spec != plain
    backend = "nftables" if path.startswith("nftables.") else "iptables-nft"
    loaded = rules_from_spec(spec, backend=backend)
    routing = render(loaded.program, backend).routing
    routes = tuple(entry for entry in routing if isinstance(entry, Route))
    policy_rules = tuple(entry for entry in routing if isinstance(entry, PolicyRule))
    recovered = recover_spec(loaded.rules, NetworkConfig((), routes, policy_rules))
    section, key = section_of(to_document(recovered, complete=True), path)
    assert section[key] == EXAMPLES[path], "read it in core/spec/recover/fields.py"


@pytest.mark.parametrize("path", [path for path in EXAMPLES if path not in WITHOUT_OWN_PROBE])
def test_the_field_changes_the_probes(path):
    def probes(spec):
        layout = make_layout("net1", families=spec.families)
        return {(probe.flow, probe.predicted.disposition) for probe in generate_probes(spec, layout)}

    plain, spec = specs_without_and_with(path)
    assert probes(spec) != probes(plain), "add a probe in probe/cases/flows.py"
