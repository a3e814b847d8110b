"""``meshnet.doctor``."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import replace

from meshnet.api.destination_names import admission_for, applied_specs, specs_of, with_address, with_verdict
from meshnet.api.inputs import BACKENDS, as_callback, with_container
from meshnet.api.inspection import open_for_inspection, require_no_namespace, require_no_overrides
from meshnet.core.kernel.netns import open_namespace
from meshnet.core.model import arguments
from meshnet.core.model.errors import UsageError
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.plan import BackendOption as Backend
from meshnet.diagnosis.assumed_admission import Admission
from meshnet.diagnosis.doctor.checks.health import without_server_view
from meshnet.diagnosis.doctor.examine import diagnose, diagnose_snapshot
from meshnet.diagnosis.doctor.map.container_ports import with_host_side
from meshnet.diagnosis.doctor.report import WATCH_COMMAND, Diagnosis, without_contradiction
from meshnet.diagnosis.observe.attached import read_attached
from meshnet.diagnosis.observe.container_host import is_container
from meshnet.diagnosis.observe.namespace import Observation, observe_namespace, to_attached, to_snapshot
from meshnet.diagnosis.observe.processes import add_envoy_file
from meshnet.diagnosis.observe.rule_files import Rules, load_source
from meshnet.diagnosis.observe.symptom import destination_name, parse_symptom, with_source_mac
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.diagnosis.subject import LoadedRules
from meshnet.host.user_files import File
from meshnet.judge.pod_state import with_judgement

ATTEMPT_SECONDS = 10


def doctor(
    rules: Rules | None = None,
    *,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
    envoy_config: File | None = None,
    thorough: bool = False,
    save: File | None = None,
    source: str | int | None = None,
    to: str | None = None,
    udp: bool = False,
    watch: float | None = None,
    attempt: bool = False,
    on_watching: Callable[[], None] | None = None,
) -> Diagnosis:
    """Check a pod or a set of rules for problems, and return the findings.

    Without ``rules``, inspect the namespace's rules, routes, listening sockets and proxy. Nothing is changed.
    ``envoy_config`` is a file with Envoy's ``/config_dump``, which is otherwise fetched from Envoy's admin port.
    ``pod`` overrides assumptions about the pod, such as the sidecar's uid. With ``thorough``, also search for
    unreachable rules. ``save`` is a file for a snapshot of the namespace, which can be passed as ``rules`` later.

    ``source`` (an address, a user, a uid or a container), ``to`` (``"HOST:PORT"``) and ``udp`` name a connection
    that should work. Only that one is then judged. ``watch`` is the number of seconds to observe the traffic first. The
    result's ``timeline`` then shows what happened to that connection. With ``attempt``, doctor makes it itself.
    ``on_watching`` is called once doctor sees the traffic, so that the caller can then repeat the connection.

        for finding in meshnet.doctor(netns="pod"):
            print(finding.summary, finding.fix)
    """
    pid = with_container(netns, pid, container)
    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(thorough=thorough, udp=udp, attempt=attempt)
    arguments.check_optional_seconds("watch", watch)
    on_watching = as_callback("on_watching", on_watching)
    symptom = parse_symptom(source, to, udp=udp, is_live=rules is None)
    if attempt and symptom is None:
        raise UsageError("--try needs --from and --to", hint="for example: --from alice --to 203.0.113.9:443 --try")
    if (watch is not None or attempt) and rules is not None:
        raise UsageError("only a live namespace can be watched", hint="omit the file, and use --netns or --pid")
    if envoy_config is not None:
        arguments.as_path("envoy_config", envoy_config)
    save_path = _check_save(save, rules)
    place = _options(netns=netns, container=container, pid=None if container else pid)
    question = _question(place, source, to, udp)
    name = destination_name(to)
    verdict = None
    admission = Admission()
    if rules is not None:
        require_no_namespace(netns, pid)
        return _examine_saved(load_source(rules, backend=backend), symptom, name, pod, envoy_config, thorough, question)
    with open_for_inspection("doctor", netns, pid, pod) as namespace:
        if name and (known := with_source_mac(symptom, namespace)):
            specs = applied_specs(namespace)
            symptom, verdict = with_address(known, name, specs, namespace, assigns=attempt)
            admission = admission_for(symptom, name, specs, namespace, admits=attempt)
            symptom = replace(symptom, source_mac=None)
        recording = None
        if symptom and (watch or attempt):
            from meshnet.diagnosis.observe.recording.recorder import record

            seconds = watch or ATTEMPT_SECONDS
            recording = record(namespace, symptom, seconds, makes_attempt=attempt, on_watching=on_watching)
        observation = observe_namespace(namespace, envoy_config, 0 if recording else watch or 0, on_watching)
        observation = replace(with_judgement(observation, namespace), recording=recording)
        symptom = with_source_mac(symptom, namespace)
        _save(observation, save_path)  # first, so that a failure of the diagnosis can be reported with it
        snapshot = to_snapshot(observation) if recording else admission.assumed_in(to_snapshot(observation))
        if attached := read_attached(namespace, replace(snapshot, symptom=symptom)):
            _save(replace(observation, attached=attached), save_path)
            snapshot = replace(snapshot, attached=tuple(map(to_attached, attached)))
    diagnosis = _examine(snapshot, symptom, pod, thorough)
    diagnosis = replace(diagnosis, question=question, watch_command=WATCH_COMMAND.format(options=place))
    if symptom or not is_container(namespace.ref):
        return with_verdict(diagnosis, verdict)
    with open_namespace() as host:
        return with_host_side(diagnosis, to_snapshot(observe_namespace(host)), namespace.inode)


def _save(observation: Observation, path: str | None) -> None:
    if path is not None:
        from meshnet.diagnosis.observe.saved.file import write_snapshot

        write_snapshot(observation, path)


def _examine_saved(
    saved: LoadedRules | Snapshot,
    symptom: Symptom | None,
    name: str | None,
    pod: PodSettings,
    envoy_config: File | None,
    thorough: bool,
    question: str,
) -> Diagnosis:
    verdict = None
    if symptom and name:
        symptom, verdict = with_address(symptom, name, specs_of(saved, name), None)
        saved = admission_for(symptom, name, specs_of(saved, name), None).assumed_in(saved)
    if not isinstance(saved, Snapshot):
        if envoy_config is not None:
            raise UsageError("--envoy-config needs a live namespace or a snapshot", hint="omit it, or the file")
        diagnosis = diagnose(saved, pod, thorough=thorough, symptom=symptom)
        return with_verdict(replace(diagnosis, question=question), verdict)
    require_no_overrides(pod, "a snapshot")
    snapshot = saved if envoy_config is None else add_envoy_file(saved, envoy_config)
    if symptom is None and snapshot.recording:
        symptom = snapshot.recording.symptom
        question = "--from CLIENT --to SERVER"
    return replace(_examine(snapshot, symptom, pod, thorough), question=question)


def _examine(snapshot: Snapshot, symptom: Symptom | None, pod: PodSettings, thorough: bool) -> Diagnosis:
    recording = snapshot.recording
    if symptom is None or recording is None or recording.symptom != replace(symptom, source_mac=None):
        diagnosis = diagnose_snapshot(replace(snapshot, symptom=symptom), pod, thorough=thorough)
        diagnosis = without_server_view(diagnosis, snapshot)
        return without_contradiction(diagnosis) if symptom else diagnosis
    from meshnet.diagnosis.doctor.record.diagnose import diagnose_attempt

    return without_contradiction(diagnose_attempt(snapshot, recording, symptom, pod, thorough=thorough))


def _options(**options: object) -> str:
    """Return command-line options, each followed by a space."""
    return "".join(f"--{name} {shlex.quote(str(value))} " for name, value in options.items() if value is not None)


def _question(place: str, source: str | int | None, to: str | None, udp: bool) -> str:
    """Return the options that ask about this connection again, or "" if there is none."""
    if not to:
        return ""
    question = place + _options(**{"from": source, "to": to})
    return f"{question}--udp" if udp else question.rstrip()


def _check_save(save: File | None, rules: Rules | None) -> str | None:
    """Return the path for the snapshot, if one was asked for."""
    save_path = None if save is None else arguments.as_path("save", save)
    if save_path is not None and rules is not None:
        raise UsageError("only a live namespace can be saved", hint="omit the file, and use --netns or --pid")
    if save_path == "-":
        raise UsageError("cannot save to standard output, where the findings go", hint="pass the path of a file")
    return save_path
