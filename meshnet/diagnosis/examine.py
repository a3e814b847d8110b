"""What ``doctor`` checks: a running pod, or rules in a file, and in which order."""

from __future__ import annotations

from meshnet.diagnosis.calls import own_calls, stories
from meshnet.diagnosis.checks.connections import connections
from meshnet.diagnosis.checks.identity import identities
from meshnet.diagnosis.checks.listener import listeners
from meshnet.diagnosis.checks.lost_reply import lost_replies, undecided
from meshnet.diagnosis.checks.marks import marks
from meshnet.diagnosis.checks.redirect_loop import redirect_loops
from meshnet.diagnosis.checks.redirection import redirection
from meshnet.diagnosis.checks.two_backends import two_backends
from meshnet.diagnosis.checks.unreachable_rule import unreachable_rules
from meshnet.diagnosis.finding import Diagnosis, in_namespace
from meshnet.diagnosis.mesh import mesh_of, setup_of
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.patient import Patient
from meshnet.diagnosis.pod import PodSettings, proxy_ports, sidecar_behaviour, simulated_host
from meshnet.model.value import replace
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.tproxy import Tproxy

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from meshnet.diagnosis.finding import Finding
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.diagnosis.subject import Subject
    from meshnet.model.cidr import Family
    from meshnet.rules.ruleset import RuleSet

POD_CHECKS = (listeners, redirection, identities, marks, connections)
"""The checks of a running pod; what is said first is most often the cause."""

SEVERITIES = ("error", "warning", "note")


def diagnose(subject: Subject, settings: PodSettings, *, thorough: bool = False) -> Diagnosis:
    """Check the rules of a spec or a file. RulesError for rules that no kernel loads.

    ``thorough``: search for rules that no packet reaches, which takes long for large rule sets.
    """
    findings: list[Finding] = []
    notes, assumptions = list(subject.notes), []
    for rules in subject.rules:
        patient, note = patient_of(subject, settings, rules.family)
        found, doubts = examine(patient, thorough=thorough)
        findings += found
        notes += doubts
        assumptions += [f"IPv{rules.family}: {note}"] if redirects(rules) else []
    return replace(_diagnosis(subject, findings, notes), assumptions=tuple(assumptions))


def diagnose_pod(
    pod: ObservedPod,
    settings: PodSettings,
    intercepting: Mapping[Family, Mapping[str, int]],
    *,
    thorough: bool = False,
    prefix: str = "",
) -> Diagnosis:
    """Check a running pod. ``intercepting`` counts the rules of a mesh by family and backend.

    ``prefix`` begins commands that are run in the pod's namespace.
    """
    findings = [finding for check in POD_CHECKS for finding in check(pod)]
    findings += two_backends(intercepting)
    notes = list(pod.subject.notes)
    mesh = mesh_of(pod)
    is_broken = any(finding.severity == "error" for finding in findings)
    for rules in pod.subject.rules:
        patient, _ = patient_of(pod.subject, _observed(pod, settings, rules.family), rules.family)
        # How another mesh's proxy calls the application from the client's address isn't known well enough.
        is_known = (mesh is not None and mesh.name == "meshnet") or not patient.sidecars[0].uses_client_address
        calls = is_known and not is_broken and rules.family in pod.families
        found, doubts = examine(patient, thorough=thorough, calls=calls)
        findings += found
        notes += doubts
    findings = [in_namespace(finding, prefix) for finding in findings]
    return _diagnosis(pod.subject, findings, notes, setup_of(pod))


def _diagnosis(subject: Subject, findings: list[Finding], notes: list[str], setup: str = "") -> Diagnosis:
    once: dict[object, Finding] = {}
    for finding in findings:
        once.setdefault((finding.kind, finding.family, finding.where or finding.summary), finding)
    both: dict[object, Finding] = {}
    for finding in once.values():
        text = (finding.kind, finding.summary, finding.why, finding.fix)
        both[text] = replace(finding, family=None) if text in both else finding
    ordered = sorted(both.values(), key=lambda finding: SEVERITIES.index(finding.severity))
    return Diagnosis(subject.name, tuple(ordered), tuple(notes), setup)


def _observed(pod: ObservedPod, settings: PodSettings, family: Family) -> PodSettings:
    """Return the settings with the identity and ports of the proxy that is running, unless they name others."""
    ports = {call.inbound: call.port for call in pod.interceptions(family)}
    proxy = next((item.process for item in pod.sockets if item.port in ports.values() and item.process), None)
    envoy = next((item for item in pod.envoy if item.original_source), None)
    return replace(
        settings,
        inbound_port=ports.get(True) if settings.inbound_port is None else settings.inbound_port,
        outbound_port=ports.get(False) if settings.outbound_port is None else settings.outbound_port,
        sidecar_uid=proxy.uid if proxy and settings.sidecar_uid is None else settings.sidecar_uid,
        sidecar_gid=proxy.gid if proxy and settings.sidecar_gid is None else settings.sidecar_gid,
        sidecar="original-source" if envoy and settings.sidecar is None else settings.sidecar,
        sidecar_mark=envoy.mark if envoy and settings.sidecar_mark is None else settings.sidecar_mark,
    )


def patient_of(subject: Subject, settings: PodSettings, family: Family) -> tuple[Patient, str]:
    """Return what is examined for one family, and a sentence about the sidecar that was assumed.

    Unless the settings name one, each identity that the spec lists is a sidecar.
    """
    packet = Packet()
    first, note = sidecar_behaviour(subject, packet, settings, family)
    sidecars = [first]
    if subject.spec is not None:
        listed = subject.spec.sidecar
        sidecars += [replace(first, uid=uid) for uid in listed.uids if settings.sidecar_uid is None]
        sidecars += [replace(first, gid=gid) for gid in listed.gids if settings.sidecar_gid is None]
    if subject.host is not None:
        hosts = [("", subject.host)]
    else:
        known = settings.route_localnet
        hosts = [
            (f"route_localnet={int(one)}", simulated_host(subject, packet, settings, route_localnet=one))
            for one in ((False, True) if known is None else (known,))
        ]
    proxies = proxy_ports(subject, settings)
    return Patient(
        subject.ruleset(family), tuple(hosts), tuple(dict.fromkeys(sidecars)), proxies, subject.host is None, subject
    ), note


def redirects(rules: RuleSet) -> bool:
    """Whether any rule redirects traffic to a listener."""
    targets = (rule.target for rule in rules.rules())
    return any(
        isinstance(target, Tproxy) or (isinstance(target, Translate) and target.kind == "REDIRECT")
        for target in targets
    )


def examine(patient: Patient, *, thorough: bool = True, calls: bool = True) -> tuple[list[Finding], list[str]]:
    """Return loops and lost replies, with ``thorough`` rules that no packet reaches, and notes on what is unknown."""
    findings: list[Finding] = []
    notes: list[str] = []
    if calls and redirects(patient.rules):
        told, own = tuple(stories(patient)), tuple(own_calls(patient))
        family = patient.rules.family
        doubts = dict.fromkeys(
            f"IPv{family}: {item.flow}: {item.story.sentence}" for item in told if undecided(item.story)
        )
        notes += [
            *list(doubts)[:1],
            *([f"IPv{family}: and {len(doubts) - 1} more such calls"] if len(doubts) > 1 else []),
        ]
        findings += [*redirect_loops(patient, told, own), *lost_replies(patient, told)]
    if thorough:
        unreachable, more = unreachable_rules(patient)
        findings += unreachable
        notes += more
    return findings, notes
