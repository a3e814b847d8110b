"""Run a scenario variant on one backend and address family, and record the outcomes and evidence."""

from __future__ import annotations

import re
import signal
import time
import traceback
from pathlib import Path
from typing import Any

from meshnet.core.model.errors import EXIT_FAILED, MeshnetError
from meshnet.core.model.spec import Spec
from meshnet.lab.diagram.arrows import Arrow, SidecarTraits, build_arrows
from meshnet.lab.diagram.host_arrows import StepStart, build_leg_arrows
from meshnet.lab.diagram.packets import TCP, UDP
from meshnet.lab.runs.predict import predict_outcomes
from meshnet.lab.runs.steps import run_step
from meshnet.lab.runs.testbed import SEGMENT_SIZES, Testbed, sidecar_settings
from meshnet.lab.runs.zookeeper import is_inbound_election_handshake
from meshnet.lab.scenario import CLIENT_STEP, LOOP, OWN_POD_STEP, Run
from meshnet.lab.testbed.capture import Frame, write_pcap
from meshnet.lab.testbed.servers import Counts
from meshnet.probe.traffic import craft

RUN_TIMEOUT_SECONDS = 150
"""The slowest run starts three JVMs and waits for a quorum, which takes up to 90 seconds on a busy machine."""

MAX_LOG_CHARS = 4000
MAX_DECODED_FRAMES = 40


def measure(run: Run, pcap_directory: Path | None = None) -> dict[str, Any]:
    """Set up a testbed, perform the steps, tear it down, and return a JSON-serialisable record of the results.

    Errors are stored in the record instead of raised, so that other runs can continue. If ``pcap_directory`` is
    given, the captured packets are saved there.
    """
    started_at = time.monotonic()
    testbed = Testbed(run)
    measured: dict[str, str] = {}
    rule_counters: tuple[str, ...] = ()
    connection_counts = Counts()
    error_text = ""
    exit_code = 0
    signal.signal(signal.SIGALRM, _raise_timeout)
    signal.alarm(RUN_TIMEOUT_SECONDS)
    try:
        with testbed:
            for step in run.steps:
                testbed.step_starts.append((time.time_ns(), step.title))
                measured[step.name] = run_step(testbed, step)
            testbed.collect_frames()
            connection_counts = testbed.counts()
            rule_counters = testbed.rule_counters()
    except MeshnetError as error:
        error_text = "\n".join(error.lines())
        exit_code = error.exit_code
    except Exception:  # a bug in the lab itself
        error_text = traceback.format_exc(limit=6)
        exit_code = EXIT_FAILED
    finally:
        signal.alarm(0)
    if pcap_directory is not None:
        _write_pcaps(testbed, pcap_directory / run.scenario.name)
    # A variant that loads saved iptables rules makes two connections: client to pod, and pod to itself. Only the
    # client's outcome is reported, so set it to LOOP if either connection loops.
    if run.variant.rules is not None and measured.get(OWN_POD_STEP) == LOOP:
        measured[CLIENT_STEP] = LOOP
    measured = {name: outcome for name, outcome in measured.items() if name in run.expected}
    ok = not error_text and measured == run.expected
    sidecar = run.variant.sidecar
    frames = testbed.frames
    if run.variant.application.kind == "zookeeper":
        frames = [frame for frame in frames if is_inbound_election_handshake(frame)]
    failed_steps = [step.title for step in run.steps if measured.get(step.name) != run.expected.get(step.name)]
    arrows, omitted = _draw(run, testbed, frames, failed_steps)
    snapshot = testbed.snapshots[0] if testbed.snapshots else None
    return empty_record(run) | {
        "measured": measured,
        "ok": ok,
        "error": error_text,
        "exit_code": exit_code,
        "seconds": round(time.monotonic() - started_at, 2),
        "sidecar": {
            "kind": sidecar.kind,
            "inbound": connection_counts.inbound,
            "outbound": connection_counts.outbound,
            "refused": connection_counts.loops,
            "failed": connection_counts.failures,
        },
        "packets": len(testbed.frames),
        "arrows": [arrow.data for arrow in arrows],
        "decoded": _decode(frames),
        "omitted": omitted,
        "sockets": snapshot.sockets if snapshot else (),
        "conntrack": snapshot.conntrack if snapshot else (),
        "counters": rule_counters,
        "logs": {} if ok else {name: text[-MAX_LOG_CHARS:] for name, text in testbed.logs().items() if text.strip()},
    }


def empty_record(run: Run) -> dict[str, Any]:
    """Return a record with every key, in which nothing is measured yet."""
    return {
        "name": run.name,
        "mode": "measured",
        "use": run.scenario.use,
        "expected": run.expected,
        "predicted": predict_outcomes(run),
        "measured": {},
        "ok": False,
        "error": "",
        "sidecar": {"kind": "none", "inbound": 0, "outbound": 0, "refused": 0, "failed": 0},
        "logs": {},
        **dict.fromkeys(("exit_code", "seconds", "packets", "omitted"), 0),
        **dict.fromkeys(("arrows", "decoded", "sockets", "conntrack", "counters"), ()),
    }


def _draw(run: Run, testbed: Testbed, frames: list[Frame], failed_steps: list[str]) -> tuple[list[Arrow], int]:
    if run.scenario.use != "sidecar":
        steps = [
            StepStart(time_ns, name, name in testbed.proxied_steps, UDP if step.transport == "udp" else TCP)
            for (time_ns, name), step in zip(testbed.step_starts, run.steps, strict=False)
        ]
        return build_leg_arrows(frames, steps)
    return build_arrows(frames, sidecar_traits(run), testbed.step_starts, failed_steps)


def sidecar_traits(run: Run) -> SidecarTraits:
    """Return what tells the packets of a run's sidecar from those of its application."""
    settings = sidecar_settings(run)
    spec = run.variant.interception or Spec()
    proxy_uids = {settings.uid, *spec.sidecar.uids} - {None, 0}  # root may be any process
    return SidecarTraits(
        SEGMENT_SIZES,
        has_sidecar=run.variant.sidecar.kind != "none",
        ports=(*settings.listener_ports, *settings.udp_listener_ports, spec.dns.port),
        own_steps=tuple(step.title for step in run.steps if step.origin != "pod" or step.uid in proxy_uids),
    )


def _decode(frames: list[Frame]) -> list[str]:
    """Describe the first frames, including what the diagram leaves out, such as ARP and ICMP errors."""
    shown = frames[:MAX_DECODED_FRAMES] if craft.can_probe() else []
    return [f"{frame.interface:<5} {craft.describe_frame(frame.data)}" for frame in shown]


def _raise_timeout(*_: object) -> None:
    raise TimeoutError(f"scenario run timed out after {RUN_TIMEOUT_SECONDS} s")


def _write_pcaps(testbed: Testbed, directory: Path) -> None:
    """Write one pcap file per interface."""
    directory.mkdir(parents=True, exist_ok=True)
    for interface in sorted({frame.interface for frame in testbed.frames}):
        run_name = re.sub(r"[^\w.()=-]", "-", testbed.run.name.replace(",", ""))[-150:]
        name = f"{run_name}-{interface}.pcap".lstrip("-")
        write_pcap(directory / name, [frame for frame in testbed.frames if frame.interface == interface])
