"""Compare the simulator's predictions with measured outcomes from a JSON case file (``explain --scenario``).

Each case in the file has a rule set and a sidecar. Two connections are simulated for it: one from the client, and one
from inside the pod to the pod's own address, like a readiness check. The second connection is needed to find some
redirect loops, because the client's connection can fail before it reaches the loop.

Both connections use IPv4 and port 80. The file has these keys:

- ``topology.client`` and ``topology.pod``: Text that starts with the client's address, and with the pod's address and
  prefix length.
- ``topology.policy_routing``: An ``ip rule add fwmark MARK lookup TABLE`` command.
- ``cases``: A list of objects, each with the keys below.
- ``name`` and ``rules``: The case's name, and its ``iptables-save`` file, relative to the case file.
- ``policy_routing``: Whether the pod has that policy rule.
- ``proxy``: The sidecar's ``inbound_port``, ``outbound_port`` and ``gid``, and whether it is ``transparent``.
  ``original_src`` says whether it connects from the client's address, and ``original_src_mark`` with which mark.
  ``dials`` is ``original destination`` or ``IP:PORT``, and ``bind`` is its source address or null.
- ``measured``: A list of objects with ``proxy_uid``, ``route_localnet`` and the ``outcome``, which is the address that
  the application saw, ``loop`` or ``reset``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from meshnet.core.model.cidr import Family, format_address, parse_address
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.flow import Flow
from meshnet.core.model.layout import table
from meshnet.core.model.marks import Mark
from meshnet.core.model.observed.network import Listener, NetworkConfig
from meshnet.core.model.value import replace
from meshnet.core.rules.conversation import ConversationTrace, ProxyModel
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.ruleset import RuleSet
from meshnet.diagnosis.pod import PodSettings, bare_network, with_local_delivery
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import SimulatedNamespace

ORIGINAL_DESTINATION = "original destination"
APPLICATION_PORT = 80
HINT = "see docs/scenario/cases.json for an example of a case file"
TOPOLOGY_FORMAT = 'client as "IP", pod as "IP/PREFIX", policy_routing as an ip rule command, and cases as a list'
CASE_FORMAT = (
    'proxy.dials as "IP:PORT", proxy.bind as "IP" or null, measured as a list, and numeric ids, ports and mark'
)


@dataclass(frozen=True, slots=True)
class Measurement:
    proxy_uid: int
    route_localnet: int
    outcome: str


@dataclass(frozen=True, slots=True)
class Case:
    """A rule set, the pod that it ran in, and the measured outcomes.

    ``rules`` is a file name relative to the case file. ``client`` is the client's IPv4 address.
    """

    name: str
    rules: str
    network: NetworkConfig
    client: int
    sidecar: ProxyModel
    measured: tuple[Measurement, ...]

    def pod(self, rules: RuleSet, measurement: Measurement) -> SimulatedNamespace:
        """Return a simulated pod that has the same proxy uid and route_localnet value as the measured pod."""
        sidecar = replace(self.sidecar, uid=measurement.proxy_uid)
        listeners = (Listener("application", "tcp", APPLICATION_PORT, family=4), *sidecar_listeners(sidecar, 4))
        loopback, eth0 = self.network.links
        links = (loopback, replace(eth0, route_localnet=bool(measurement.route_localnet)))
        return SimulatedNamespace(
            [rules], replace(self.network, links=links, listeners=listeners, assume_listeners=False)
        )


def sidecar_listeners(sidecar: ProxyModel, family: Family, more_ports: Iterable[int] = ()) -> list[Listener]:
    return [
        Listener("sidecar", "tcp", port, family, transparent=sidecar.transparent, uid=sidecar.uid, gid=sidecar.gid)
        for port in (sidecar.inbound_port, *more_ports, sidecar.outbound_port)
    ]


def measurable_outcome(conversation: ConversationTrace, family: Family) -> str:
    """Return "loop", "reset" or the client address that the application sees."""
    if conversation.disposition == "loop":
        return "loop"
    return "reset" if conversation.app_sees is None else format_address(family, conversation.app_sees)


@dataclass(frozen=True, slots=True)
class CasePrediction:
    """The predicted and the measured outcome of one measurement.

    ``connection`` is the origin of the connection that the prediction describes: "client" or "pod".
    """

    name: str
    proxy_uid: int
    route_localnet: int
    predicted: str
    measured: str
    reason: str
    connection: str


@dataclass(frozen=True, slots=True)
class Predictions:
    cases: tuple[CasePrediction, ...]

    @property
    def correct(self) -> int:
        """The number of predictions that match the measurement."""
        return sum(case.predicted == case.measured for case in self.cases)

    def __str__(self) -> str:
        rows = [
            (
                case.name,
                case.proxy_uid,
                case.route_localnet,
                case.predicted,
                case.measured,
                "" if case.predicted == case.measured else "DIFFERS",
            )
            for case in self.cases
        ]
        lines = table(("case", "uid", "route_localnet", "predicted", "measured", ""), rows)
        return f"{lines}\n\n{self.correct} of {len(self.cases)} predictions match the measurements"

    def reasons(self) -> str:
        """Return the reason for each prediction, one per line."""
        connection_names = {"pod": "connection from the pod to its own address", "client": "connection from the client"}
        lines = []
        for case in self.cases:
            label = f"{case.name}, uid {case.proxy_uid}, route_localnet {case.route_localnet}"
            lines.append(f"{label}: {connection_names[case.connection]}: {case.reason}")
        return "\n".join(dict.fromkeys(lines))


def predict_all(text: str, file: str, names: Sequence[str], read_file: Callable[[str], str]) -> Predictions:
    """Predict the outcomes of the cases in ``names``, or of all cases if it is empty.

    ``text`` is the content of the case file. ``read_file`` returns the content of a rules file, given its name.
    """
    cases_by_name = {case.name: case for case in parse_cases(text, file)}
    if missing := [name for name in names if name not in cases_by_name]:
        raise UsageError(f"unknown case {', '.join(missing)} in {file}", hint=f"use one of: {', '.join(cases_by_name)}")
    cases = [cases_by_name[name] for name in names] or list(cases_by_name.values())
    predictions: list[CasePrediction] = []
    for case in cases:
        rules = parse_iptables(read_file(case.rules), family=4, name=case.rules)
        for measurement in case.measured:
            outcome, reason, connection = predict(case, rules, measurement)
            conditions = (measurement.proxy_uid, measurement.route_localnet)
            predictions.append(CasePrediction(case.name, *conditions, outcome, measurement.outcome, reason, connection))
    return Predictions(tuple(predictions))


def predict(case: Case, rules: RuleSet, measurement: Measurement) -> tuple[str, str, str]:
    """Predict the result of one measurement, and return (outcome, reason, initiator).

    ``initiator`` is "client" or "pod", depending on whose connection produced that outcome.
    """
    pod = case.pod(rules, measurement)
    sidecar = replace(case.sidecar, uid=measurement.proxy_uid)
    own_address = case.network.links[1].addresses[0].number
    flows = {
        "client": Flow("in", 4, "tcp", case.client, own_address, port=APPLICATION_PORT, interface="eth0"),
        "pod": Flow("out", 4, "tcp", own_address, own_address, port=APPLICATION_PORT, interface="lo", uid=0, gid=0),
    }
    traces = {initiator: simulate_connection(pod, flow, sidecar) for initiator, flow in flows.items()}
    initiator = min(traces, key=lambda name: traces[name].disposition != "loop")
    return measurable_outcome(traces[initiator], 4), traces[initiator].summary, initiator


def parse_cases(text: str, file_name: str) -> tuple[Case, ...]:
    """Parse the cases of a case file. Raises UsageError with the location of the first mistake."""
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{file_name} is not valid JSON: {error}", hint=HINT) from error
    location = "topology"
    cases = []
    try:
        topology = document["topology"]
        # Each value is a description that starts with an address, such as "10.0.0.2/24 on eth0, …".
        client_ip, _, _ = topology["client"].split()[0].partition("/")
        pod_ip, _, prefix_length = topology["pod"].split()[0].partition("/")
        client = _parse_ipv4(client_ip)
        pod_address = format_address(4, _parse_ipv4(pod_ip))
        bare = bare_network(PodSettings((f"{pod_address}/{int(prefix_length)}",), forward=False))
        routed = _with_policy_routing(bare, topology.get("policy_routing", ""))
        for number, case in enumerate(document["cases"]):
            location = f"cases[{number}]"
            cases.append(_parse_case(case, client, bare, routed))
    except KeyError as error:
        raise UsageError(f"{file_name}: {location}: missing field {error.args[0]}", hint=HINT) from error
    except InvalidValue as error:
        raise UsageError(f"{file_name}: {location}: {error}", hint=HINT) from error
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        expected = TOPOLOGY_FORMAT if location == "topology" else CASE_FORMAT
        raise UsageError(
            f"{file_name}: {location}: a field has the wrong type or format (expected {expected})", hint=HINT
        ) from error
    return tuple(cases)


def _with_policy_routing(network: NetworkConfig, text: str) -> NetworkConfig:
    """Add the mark and the routing table in ``ip rule add fwmark N lookup N; …``."""
    tokens = text.replace(";", " ").split()
    options = dict(pairwise(tokens))  # maps each token to the next one, such as "lookup" to "133"
    number, _, mask = options.get("fwmark", "1337").partition("/")
    mark = Mark(int(number, 0), int(mask or "0xffffffff", 0))
    return with_local_delivery(network, 4, [mark], int(options.get("lookup", "133")))


def _parse_case(case: dict[str, Any], client: int, bare: NetworkConfig, routed: NetworkConfig) -> Case:
    """Parse one case. It selects the network with or without the scenario's policy rule."""
    proxy = case["proxy"]
    address, _, port = proxy["dials"].rpartition(":")
    sidecar = ProxyModel(
        gid=int(proxy["gid"]),
        inbound_port=int(proxy["inbound_port"]),
        outbound_port=int(proxy["outbound_port"]),
        transparent=bool(proxy["transparent"]),
        connect_to=None if proxy["dials"] == ORIGINAL_DESTINATION else (_parse_ipv4(address), int(port)),
        bind=_parse_ipv4(proxy["bind"]) if proxy["bind"] is not None else None,
        uses_client_address=bool(proxy["original_src"]),
        mark=int(proxy["original_src_mark"] or 0),
    )
    measured = tuple(
        Measurement(int(entry["proxy_uid"]), int(entry["route_localnet"]), str(entry["outcome"]))
        for entry in case["measured"]
    )
    network = routed if case["policy_routing"] else bare
    return Case(str(case["name"]), str(case["rules"]), network, client, sidecar, measured)


def _parse_ipv4(text: str) -> int:
    family, number = parse_address(text)
    if family != 4:
        raise InvalidValue(f"{text} is not an IPv4 address", "use an IPv4 address; case files don't support IPv6")
    return number
