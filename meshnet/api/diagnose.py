"""Answer questions about rules by simulation."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.api.inputs import BACKENDS, as_namespace_ref
from meshnet.diagnosis import comparison, explanation
from meshnet.diagnosis.comparison import Comparison
from meshnet.diagnosis.examine import diagnose, diagnose_pod
from meshnet.diagnosis.explanation import Explanation
from meshnet.diagnosis.finding import Diagnosis
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.saved_network import with_saved_network
from meshnet.kernel.netlink.sockets import listening_sockets
from meshnet.kernel.netns import Namespace, open_namespace, require_capabilities
from meshnet.model import arguments
from meshnet.model.cidr import Family
from meshnet.model.errors import UsageError
from meshnet.observe.files import File, read_text, reject_double_stdin
from meshnet.observe.namespace import observe_pod, read_namespace
from meshnet.observe.rule_files import Rules, load_rules
from meshnet.reconciler.session import BackendOption as Backend


def explain(
    rules: Rules | None = None,
    packet: Packet | None = None,
    *,
    conversation: bool = False,
    netns: File | None = None,
    pid: int | None = None,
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
    packet = arguments.as_instance("packet", packet, Packet)
    arguments.check_flags(conversation=conversation)
    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("backend", backend, BACKENDS)
    simulate = explanation.explain_connection if conversation else explanation.explain
    files = list(network) if isinstance(network, Sequence) and not isinstance(network, str) else [network]
    if rules is not None:
        _require_no_namespace(netns, pid)
        loaded_rules = load_rules(rules, (packet.family,), backend)
        if files:
            loaded_rules = with_saved_network(loaded_rules, [read_text(file, "network") for file in files], pod)
        return simulate(loaded_rules, packet, pod)
    if files:
        raise UsageError("--network needs saved rules", hint="add --rules FILE, or omit --network for a live namespace")
    with _open_for_inspection("explain", netns, pid, pod) as namespace:
        loaded_rules, _ = read_namespace(namespace)
        sockets = listening_sockets(namespace)
    return simulate(loaded_rules, packet, pod, sockets)


def doctor(
    rules: Rules | None = None,
    *,
    netns: File | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
    envoy_config: File | None = None,
    thorough: bool = False,
) -> Diagnosis:
    """Check a pod or a set of rules for problems, and return the findings.

    Without ``rules``, inspect the namespace's rules, routes, listening sockets and proxy. Nothing is changed.
    ``envoy_config`` is a file with Envoy's ``/config_dump``, which is otherwise fetched from Envoy's admin port.
    ``pod`` overrides assumptions about the pod, such as the sidecar's uid. With ``thorough``, also search for
    unreachable rules.

        for finding in meshnet.doctor(netns="pod"):
            print(finding.summary, finding.fix)
    """
    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(thorough=thorough)
    if envoy_config is not None:
        arguments.as_path("envoy_config", envoy_config)
    if rules is not None:
        _require_no_namespace(netns, pid)
        return diagnose(load_rules(rules, backend=backend), pod, thorough=thorough)
    with _open_for_inspection("doctor", netns, pid, pod) as namespace:
        loaded_rules, active_rules = read_namespace(namespace)
        observed = observe_pod(namespace, loaded_rules, active_rules, envoy_config)
    return diagnose_pod(
        observed,
        pod,
        active_rules.interception_counts,
        thorough=thorough,
        prefix=as_namespace_ref(netns, pid).command_prefix,
    )


def compare(
    first: Rules,
    second: Rules,
    *,
    family: Family | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
) -> Comparison:
    """Check whether two specs or rule files treat every packet alike. If not, the result has a counterexample.

    ``family`` is the IP family to assume for saved rules if it can't be detected from the file.

        comparison = meshnet.compare("before.txt", "after.txt")
        if not comparison.equal:
            print(comparison)
    """
    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("family", family, (4, 6, None))
    arguments.check_choice("backend", backend, BACKENDS)
    reject_double_stdin(first, second)
    first_rules = load_rules(first, backend=backend, file_family=family)
    second_rules = load_rules(second, backend=backend, file_family=family)
    return comparison.compare(first_rules, second_rules, pod)


def _open_for_inspection(command: str, netns: File | None, pid: int | None, pod: PodSettings) -> Namespace:
    """Open a namespace for ``command`` to inspect, after checking for the required capabilities.

    Raises UsageError if ``pod`` sets addresses, sysctls or policy routing, since the namespace's real values are used.
    """
    overrides = {
        "addresses": pod.addresses,
        "route_localnet": pod.route_localnet is not None,
        "src_valid_mark": pod.src_valid_mark,
        "policy_route": not pod.policy_route,  # on by default, so turning it off is an override
    }
    conflicts = [name for name, is_set in overrides.items() if is_set]
    if conflicts:
        raise UsageError(
            f"cannot set {' and '.join(conflicts)} for a live namespace: meshnet reads the actual values from it",
            hint="omit these settings, or pass a spec or a rules file instead of a namespace",
        )
    ref = as_namespace_ref(netns, pid)
    capabilities = ("CAP_NET_ADMIN",) if ref.kind == "current" else ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
    require_capabilities(capabilities, command)
    return open_namespace(ref)


def _require_no_namespace(netns: File | None, pid: int | None) -> None:
    if netns is not None or pid is not None:
        raise UsageError(
            "cannot read rules from both a file and a namespace", hint="omit the file, or omit --netns and --pid"
        )
