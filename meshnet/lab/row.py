"""Run one row (a scenario variant on one backend and address family) and record its outcomes and evidence."""

from __future__ import annotations

import signal
import time
import traceback

from meshnet.lab.capture import write_pcap
from meshnet.lab.measured import CLIENT_STEP, OWN_POD_STEP
from meshnet.lab.predict import predict_outcomes
from meshnet.lab.scenario import LOOP
from meshnet.lab.servers import Counts
from meshnet.lab.steps import run_step
from meshnet.lab.story import SidecarTraits, build_arrows
from meshnet.lab.testbed import SEGMENT_SIZES, Testbed, sidecar_settings
from meshnet.model.errors import EXIT_FAILED, MeshnetError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pathlib import Path
    from typing import Any

    from meshnet.lab.scenario import Row

ROW_TIMEOUT_SECONDS = 150
"""The slowest row starts three JVMs and waits for a quorum, which takes up to 90 seconds on a busy machine."""

MAX_LOG_CHARS = 4000


def measure(row: Row, directory: Path | None = None) -> dict[str, Any]:
    """Set up a row, run its steps, tear it down, and return a JSON-serialisable record of the results.

    Errors are stored in the record instead of raised, so that other rows can continue. If ``directory`` is given, the
    captured packets are saved there.
    """
    started_at, testbed = time.monotonic(), Testbed(row)
    measured: dict[str, str] = {}
    counters: tuple[str, ...] = ()
    counts, error_text, exit_code = Counts(), "", 0
    signal.signal(signal.SIGALRM, _raise_timeout)
    signal.alarm(ROW_TIMEOUT_SECONDS)
    try:
        with testbed:
            for step in row.variant.steps:
                testbed.step_starts.append((time.time_ns(), step.name))
                measured[step.name] = run_step(testbed, step)
            testbed.collect_frames()
            counts, counters = testbed.counts(), testbed.counters()
    except MeshnetError as error:
        error_text, exit_code = "\n".join(error.lines()), error.exit_code
    except Exception:  # a bug in the lab itself
        error_text, exit_code = traceback.format_exc(limit=6), EXIT_FAILED
    finally:
        signal.alarm(0)
    if directory is not None:
        _write_pcaps(testbed, directory / row.scenario.name)
    # The conformance files record "loop" if either the client's connection or the pod's own one loops.
    if row.variant.rules is not None and measured.get(OWN_POD_STEP) == LOOP:
        measured[CLIENT_STEP] = LOOP
    measured = {name: outcome for name, outcome in measured.items() if name in row.expected}
    ok = not error_text and measured == row.expected
    sidecar = row.variant.sidecar
    traits = SidecarTraits(SEGMENT_SIZES, sidecar_settings(row).connect_to == "loopback", sidecar.kind != "none")
    arrows, omitted = build_arrows(testbed.frames, traits, testbed.step_starts)
    snapshot = testbed.snapshots[0] if testbed.snapshots else None
    return {
        "name": row.name,
        "expected": row.expected,
        "predicted": predict_outcomes(row),
        "measured": measured,
        "ok": ok,
        "error": error_text,
        "exit_code": exit_code,
        "seconds": round(time.monotonic() - started_at, 2),
        "sidecar": {
            "kind": sidecar.kind,
            "inbound": counts.inbound,
            "outbound": counts.outbound,
            "refused": counts.loops,
            "failed": counts.failures,
        },
        "packets": len(testbed.frames),
        "arrows": [arrow.data for arrow in arrows],
        "omitted": omitted,
        "sockets": snapshot.sockets if snapshot else (),
        "conntrack": snapshot.conntrack if snapshot else (),
        "counters": counters,
        "logs": {} if ok else {name: text[-MAX_LOG_CHARS:] for name, text in testbed.logs().items() if text.strip()},
    }


def _raise_timeout(*_: object) -> None:
    raise TimeoutError(f"scenario run timed out after {ROW_TIMEOUT_SECONDS} s")


def _write_pcaps(testbed: Testbed, directory: Path) -> None:
    """Write one pcap file per interface."""
    directory.mkdir(parents=True, exist_ok=True)
    for interface in sorted({frame.interface for frame in testbed.frames}):
        name = f"{testbed.row.name.replace(' ', '-').replace(',', '')}-{interface}.pcap".lstrip("-")
        write_pcap(directory / name, [frame for frame in testbed.frames if frame.interface == interface])
