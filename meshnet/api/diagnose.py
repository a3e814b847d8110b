"""Answer questions about rules by simulation."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from meshnet.api.inputs import BACKENDS, with_container
from meshnet.api.inspection import open_for_inspection, require_no_namespace, require_no_overrides
from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model import arguments
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import StoreError, UsageError
from meshnet.core.model.observed.containers import ContainerLink
from meshnet.core.model.plan import BackendOption as Backend
from meshnet.core.model.value import replace
from meshnet.diagnosis.containers import Device
from meshnet.diagnosis.explain import explanation
from meshnet.diagnosis.explain.explanation import Explanation
from meshnet.diagnosis.observe.rule_files import Rules, load_source
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, parse_upstream
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.diagnosis.subject import LoadedRules
from meshnet.host.user_files import File, read_text


def explain(
    rules: Rules | None = None,
    packet: Packet | None = None,
    *,
    conversation: bool = False,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
    network: File | Sequence[File] = (),
) -> Explanation:
    """Simulate a packet, and return the rules it matches and its outcome.

    ``rules`` is a spec, or a file of iptables-save or ``nft list`` output. By default, the namespace's active rules are
    used. With ``conversation``, simulate the whole connection, including the sidecar and the replies.
    ``network`` names files with the output of ``ip addr``, ``ip route``, ``ip rule`` and ``sysctl net`` for ``rules``.

        explanation = meshnet.explain(spec, meshnet.Packet(dst="10.0.0.9", dport=80))
        print(explanation.result, [hop.rule for hop in explanation.hops])
    """
    pid = with_container(netns, pid, container)
    packet = arguments.as_instance("packet", packet, Packet)
    arguments.check_flags(conversation=conversation)
    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("backend", backend, BACKENDS)
    if pod.upstream and not (conversation and packet.direction == "in"):
        raise UsageError("--upstream describes an inbound connection", hint="add --conversation --in, or omit it")
    if pod.upstream and parse_upstream(pod.upstream)[0] != packet.family:
        raise UsageError("the upstream and the packet have different address families", hint="pass a matching --from")
    files = list(network) if isinstance(network, Sequence) and not isinstance(network, str) else [network]
    specs = None
    if rules is not None:
        require_no_namespace(netns, pid)
        source = load_source(rules, (packet.family,), backend)
        if isinstance(source, Snapshot):
            if files:
                raise UsageError("a snapshot already holds its network", hint="omit --network")
            require_no_overrides(pod, "a snapshot")
            packet = _from_container(
                packet, (device for owner in source.container_host.containers for device in owner.devices)
            )
        elif files:
            from meshnet.diagnosis.saved_network import with_saved_network

            source = with_saved_network(source, [read_text(file, "network") for file in files], pod)
    elif files:
        raise UsageError("--network needs saved rules", hint="add --rules FILE, or omit --network for a live namespace")
    else:
        from meshnet.diagnosis.observe.namespace import observe_namespace, read_namespace, to_snapshot

        with open_for_inspection("explain", netns, pid, pod) as namespace:
            packet = _from_container(packet, _stored_links(namespace) if packet.src else ())
            if packet.name:
                from meshnet.api.destination_names import applied_specs

                specs = applied_specs(namespace)
            if conversation:
                source = to_snapshot(observe_namespace(namespace))
            else:
                source = Snapshot(read_namespace(namespace)[0], listening_sockets(namespace))
    if not packet.name:
        return _explain(source, packet, pod, conversation)
    from meshnet.api.destination_names import explain_name, specs_of

    return explain_name(
        packet,
        specs_of(source, packet.name) if specs is None else specs,
        lambda resolved, admission=None: _explain(
            admission.assumed_in(source) if admission else source, resolved, pod, conversation
        ),
    )


def _explain(source: LoadedRules | Snapshot, packet: Packet, pod: PodSettings, conversation: bool) -> Explanation:
    if conversation:
        from meshnet.diagnosis.explain.whole_connection import explain_conversation

        return explain_conversation(source, packet, pod)
    if isinstance(source, Snapshot):
        return explanation.explain(source.loaded_rules, packet, pod, source.known_sockets)
    return explanation.explain(source, packet, pod)


def _from_container(packet: Packet, devices: Iterable[Device | ContainerLink]) -> Packet:
    """Give a packet from a container's address its bridge and MAC address, by which rules select it."""
    if packet.direction == "out" or packet.source_mac or not packet.src:
        return packet
    for device in devices:
        if parse_cidr(packet.src) in device.addresses and packet.iface in (Packet().iface, device.bridge):
            return replace(packet, iface=device.bridge, source_mac=device.mac)
    return packet


def _stored_links(namespace: Namespace) -> list[ContainerLink]:
    """Ask the engines, because the store is behind unless watch runs. It has the last word only if they are silent."""
    from meshnet.core.kernel.container_senders import look_up_senders
    from meshnet.host.store import read_store

    with contextlib.suppress(StoreError), namespace.entered():
        stored = [sender for entry in read_store(namespace).specs for sender in entry.facts.containers]
        current = look_up_senders(sender.name for sender in stored) if stored else ()
        return [link for now, earlier in zip(current, stored, strict=True) for link in now.keeping(earlier).links]
    return []


def __getattr__(name: str) -> object:
    """0.2.0 defined ``compare`` here. It is loaded on demand, because ``explain`` doesn't need it."""
    if name != "compare":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from meshnet.api.equivalence import compare

    return compare
