"""Measurements of rule sets beside what is predicted: a JSON file of cases, each with its rules and its sidecar.

Two calls are followed, since a pod has both: the client's, and that of an ordinary process in the pod to the pod's
own address, as a readiness check makes it. The second never leaves by a link, so its answers can't get lost, and a
sidecar that dials the address it was called at may meet itself there and nowhere else. A loop in either is a loop.
"""

from __future__ import annotations

import json
from itertools import pairwise

from meshnet.model.cidr import Cidr, format_address, parse_address
from meshnet.model.errors import InvalidValue, UsageError
from meshnet.model.flow import Flow
from meshnet.model.host import LOOPBACK_LINK, Address, Host, Link, Listener, Route, RoutingRule
from meshnet.model.marks import Mark
from meshnet.model.text import table
from meshnet.model.value import replace, value
from meshnet.rules.conversation import SidecarBehaviour
from meshnet.rules.iptables import parse_iptables
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import Pod

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from typing import Any

    from meshnet.rules.ruleset import RuleSet

ORIGINAL = "original destination"
APPLICATION_PORT = 80
RULE_PRIORITY = 32765
"""What ``ip rule add`` takes by itself: the one ahead of ``main``."""

HINT = "see docs/guides/explain.md for the form of a scenario file"


@value
class Measurement:
    proxy_uid: int
    route_localnet: int
    outcome: str


@value
class Case:
    """``rules`` is the name of a file beside the scenario's own. ``host`` is the pod, and ``client`` who calls it."""

    name: str
    rules: str
    host: Host
    client: int
    conduct: SidecarBehaviour
    measured: tuple[Measurement, ...]
    about: str = ""

    def pod(self, rules: RuleSet, measurement: Measurement) -> Pod:
        """Return the pod as it was for a measurement."""
        conduct, (loopback, eth0) = self.conduct, self.host.links
        listeners = (
            Listener("application", "tcp", APPLICATION_PORT, 4),
            *(
                Listener("sidecar", "tcp", port, 4, None, conduct.transparent, measurement.proxy_uid, conduct.gid)
                for port in (conduct.inbound_port, conduct.outbound_port)
            ),
        )
        links = (loopback, replace(eth0, route_localnet=bool(measurement.route_localnet)))
        return Pod([rules], replace(self.host, links=links, listeners=listeners))


@value
class Predicted:
    """``call`` is "own" if the pod's own call loops, and "client" otherwise."""

    name: str
    proxy_uid: int
    route_localnet: int
    predicted: str
    measured: str
    because: str
    call: str


@value
class Predictions:
    cases: tuple[Predicted, ...]

    @property
    def right(self) -> int:
        return sum(case.predicted == case.measured for case in self.cases)

    def __str__(self) -> str:
        rows = [
            (
                *(case.name, case.proxy_uid, case.route_localnet, case.predicted, case.measured),
                "" if case.predicted == case.measured else "DIFFERS",
            )
            for case in self.cases
        ]
        lines = table(("case", "uid", "route_localnet", "predicted", "measured", ""), rows)
        return f"{lines}\n\n{self.right} of {len(self.cases)} predictions are what was measured"

    def reasons(self) -> str:
        """Return a line for each prediction."""
        calls = {"own": "a call from inside the pod to its own address", "client": "the client's call"}
        lines = []
        for case in self.cases:
            about = f"{case.name}, uid {case.proxy_uid}, route_localnet {case.route_localnet}"
            lines.append(f"{about}: {calls[case.call]}: {case.because}")
        return "\n".join(dict.fromkeys(lines))


def predict_all(text: str, file: str, names: Sequence[str], read_file: Callable[[str], str]) -> Predictions:
    """Predict the measurements of the cases that are named, or of all. ``read_file`` returns the text of rules."""
    known = {case.name: case for case in read_cases(text, file)}
    if missing := [name for name in names if name not in known]:
        raise UsageError(f"no case {', '.join(missing)}", hint=f"one of {', '.join(known)}")
    cases = [known[name] for name in names] or list(known.values())
    return Predictions(
        tuple(item for case in cases for item in _predicted(case, parse_iptables(read_file(case.rules), 4, case.rules)))
    )


def _predicted(case: Case, rules: RuleSet) -> Iterator[Predicted]:
    for measurement in case.measured:
        outcome, because, call = predict(case, rules, measurement)
        yield Predicted(
            *(case.name, measurement.proxy_uid, measurement.route_localnet),
            *(outcome, measurement.outcome, because, call),
        )


def predict(case: Case, rules: RuleSet, measurement: Measurement) -> tuple[str, str, str]:
    """Return the outcome in the words of the measurement, the reason, and whose call decides."""
    conduct, pod = replace(case.conduct, uid=measurement.proxy_uid), case.pod(rules, measurement)
    mine = case.host.links[1].addresses[0].number
    story = simulate_connection(pod, Flow("in", 4, "tcp", case.client, mine, APPLICATION_PORT, "eth0"), conduct)
    if story.disposition != "loop":
        own = simulate_connection(pod, Flow("out", 4, "tcp", mine, mine, APPLICATION_PORT, "lo", 0, 0), conduct)
        if own.disposition == "loop":
            return "loop", own.sentence, "own"
    seen = "reset" if story.app_sees is None else format_address(4, story.app_sees)
    return "loop" if story.disposition == "loop" else seen, story.sentence, "client"


def read_cases(text: str, name: str) -> tuple[Case, ...]:
    """Return the cases in a JSON text; UsageError says what is wrong and where."""
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{name} is no JSON: {error}", hint=HINT) from error
    where = "topology"
    cases = []
    try:
        topology = document["topology"]
        # The first word of a sentence, as in ``10.0.0.2/24 on eth0, …``.
        client, pod = (topology[end].split()[0].partition("/") for end in ("client", "pod"))
        mine, caller = Address(4, _address(pod[0]), int(pod[2])), _address(client[0])
        routing = _policy_routing(topology.get("policy_routing", ""))
        for number, case in enumerate(document["cases"]):
            where = f"cases[{number}]"
            cases.append(_case(case, caller, mine, routing))
    except KeyError as error:
        raise UsageError(f"{name}: {where} has no {error.args[0]}", hint=HINT) from error
    except InvalidValue as error:
        raise UsageError(f"{name}: {where}: {error}", hint=HINT) from error
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        raise UsageError(f"{name}: {where} isn't of the form of a scenario", hint=HINT) from error
    return tuple(cases)


def _policy_routing(text: str) -> tuple[Mark, int]:
    """The mark and the table in ``ip rule add fwmark N lookup N; …``."""
    words = text.replace(";", " ").split()
    options = dict(pairwise(words))
    number, _, mask = options.get("fwmark", "1337").partition("/")
    return Mark(int(number, 0), int(mask or "0xffffffff", 0)), int(options.get("lookup", "133"))


def _case(case: dict[str, Any], client: int, pod: Address, routing: tuple[Mark, int]) -> Case:
    proxy = case["proxy"]
    address, _, port = proxy["dials"].rpartition(":")
    conduct = SidecarBehaviour(
        gid=int(proxy["gid"]),
        inbound_port=int(proxy["inbound_port"]),
        outbound_port=int(proxy["outbound_port"]),
        transparent=bool(proxy["transparent"]),
        connect_to=None if proxy["dials"] == ORIGINAL else (_address(address), int(port)),
        bind=_address(proxy["bind"]) if proxy["bind"] is not None else None,
        uses_client_address=bool(proxy["original_src"]),
        mark=int(proxy["original_src_mark"] or 0),
    )
    measured = tuple(
        Measurement(int(item["proxy_uid"]), int(item["route_localnet"]), str(item["outcome"]))
        for item in case["measured"]
    )
    everything, (mark, number) = Cidr(4, 0, 0), routing
    routes = [Route(everything, "eth0"), Route(everything, "lo", number, "local")]
    lookups = [RoutingRule(4, RULE_PRIORITY, number, mark)]
    if not case["policy_routing"]:
        del routes[1], lookups[0]
    host = Host((LOOPBACK_LINK, Link("eth0", (pod,))), tuple(routes), tuple(lookups), assume_listeners=False)
    return Case(str(case["name"]), str(case["rules"]), host, client, conduct, measured, str(case.get("about", "")))


def _address(text: str) -> int:
    family, number = parse_address(text)
    if family != 4:
        raise InvalidValue(f"not an IPv4 address ({text})", "scenarios are of IPv4")
    return number
