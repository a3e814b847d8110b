"""Write and read a snapshot file."""

from __future__ import annotations

import json

from meshnet.core.model.errors import UsageError
from meshnet.core.model.text import printable
from meshnet.diagnosis.observe.active_rules import RuleDumps
from meshnet.diagnosis.observe.namespace import Observation
from meshnet.diagnosis.observe.saved import VERSION_KEY
from meshnet.diagnosis.observe.saved import is_snapshot as is_snapshot  # 0.2.0 defined it here
from meshnet.diagnosis.observe.saved.schema import OBSERVATION
from meshnet.diagnosis.subject import check_size
from meshnet.host.user_files import MAX_FILE_BYTES

VERSION = 12
OPTIONAL_LISTS = ("proxy_health", "missing_senders", "passed_rules", "lookup_bypasses", "first_bindable_ports")
MAX_VALUES = 4_000_000
HINT = "save it again with meshnet doctor --save FILE, and don't edit it"


def format_snapshot(observation: Observation) -> str:
    return json.dumps({VERSION_KEY: VERSION, **OBSERVATION.write(observation, None)}, indent=1) + "\n"


def write_snapshot(observation: Observation, path: str) -> None:
    text = format_snapshot(observation)
    if len(text) > MAX_FILE_BYTES or _count_values(text) > MAX_VALUES:
        raise UsageError(
            "the namespace is too large for a snapshot", "save its rules with iptables-save or nft instead"
        )
    try:
        with open(path, "w", encoding="ascii") as file:
            file.write(text)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}", "pass a writable path to --save") from error


def parse_snapshot(text: str, name: str) -> Observation:
    """Raises UsageError if the text is not a valid snapshot, and RulesError if it has too many rules."""
    try:
        if _count_values(text) > MAX_VALUES:
            raise ValueError(f"it has more than {MAX_VALUES} values")
        # A snapshot that was copied from a bug report may still have its code fence.
        body = text.removeprefix("\ufeff").strip().strip("`").removeprefix("json")
        document = json.loads(body, object_pairs_hook=_unique_keys)
        version = document.pop(VERSION_KEY, None) if isinstance(document, dict) else None
        if type(version) is not int or version < 1:
            raise ValueError(f"{VERSION_KEY}: expected a version number")
        if version > VERSION:
            message = f"{name} is a snapshot of version {version}, but this meshnet reads up to version {VERSION}"
            raise UsageError(message, "upgrade meshnet")
        if version < VERSION:
            _upgrade(document, version)
        for key in OPTIONAL_LISTS:
            document.setdefault(key, [])
        document.setdefault("recording", None)
        observation: Observation = OBSERVATION.read(document, None)
        _check_consistency(observation)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{name} is not a valid snapshot: {printable(str(error), 300)}", HINT) from error
    for dumps in _all_dumps(observation):
        for rules in (dumps.nft_text, *(dump.text for state in dumps.iptables for dump in state.variants)):
            check_size(rules, name)
    return observation


def _all_dumps(observation: Observation) -> list[RuleDumps]:
    return [observation.dumps, *(attached.dumps for attached in observation.attached)]


def _upgrade(document: dict[str, object], version: int) -> None:
    if version == 1:
        document.setdefault("cgroups", {"visible": False, "existing": [], "members": []})
    document.setdefault("lost_rules", [])
    document.setdefault("wireguard", [])
    document.setdefault("seal_drops", [])
    document.setdefault("stored_listeners", [])
    document.setdefault("connect_hooks", {"rewrites": [], "is_untested": False})
    document.setdefault("container_host", {"containers": [], "relays": []})
    _fill_in([document], tun_devices=[], silent_neighbours=[], attached=[], pod_state=None)
    _fill_in([document["pod_state"]], culprit="", unknown="", record_problem="")
    match document:
        case {"rules": {"devices": list(devices)}}:
            _fill_in(devices, mtu=0)
    match document:
        case {"container_host": {"containers": list(containers)}}:
            _fill_in(containers, host_resolvers=[])
    match document:
        case {"programs": {"proxy_listeners": list(listeners)} as programs} if isinstance(programs, dict):
            programs.setdefault("traffic", [])
            _fill_in(listeners, transport="tcp", mode="any", mutual_tls=None, onward_marks=[], fake_ranges=[])
    _upgrade_traffic(document)
    match document:
        case {"attached": list(namespaces)}:
            _fill_in(namespaces, silent_neighbours=[])
            for namespace in namespaces:
                _upgrade_traffic(namespace)
    match document:
        case {"recording": {"sightings": list(sightings), "places": list(places), "milliseconds": end} as recording}:
            _fill_in(sightings, microseconds=0, contents=[])
            _fill_in(places, backlogs=[], unaccepted=[], relay_ports=[], header_ports=[])
            # Up to version 7, a recording had only the handshakes of other connections.
            _fill_in([recording], blind=[[0, end]], sampled=[], is_own_attempt=False, reasons=[])


def _upgrade_traffic(namespace: object) -> None:
    match namespace:
        case {"programs": {"traffic": list(attempts)}}:
            _fill_in(attempts, socket_marks=None)


def _fill_in(entries: list[object], **defaults: object) -> None:
    for entry in entries:
        if isinstance(entry, dict):
            entry.update(defaults | entry)


def _count_values(text: str) -> int:
    """Return an upper bound. In memory, a value takes many times the size of its text."""
    return sum(map(text.count, ",[{"))


def _unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("an object has the same key twice")
    return members


def _check_consistency(observation: Observation) -> None:
    recording = observation.recording
    if recording and any(sighting.place >= len(recording.places) for sighting in recording.sightings):
        raise ValueError("recording: sightings: a place is missing")
    for dumps in _all_dumps(observation):
        if len({(state.family, dump.variant) for state in dumps.iptables for dump in state.variants}) != 4:
            raise ValueError("rules: iptables: expected both variants of both families")
