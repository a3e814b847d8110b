"""One row from beginning to end, as data for a report: what was expected, what was measured, and what tells why."""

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

ROW_SECONDS = 150
"""The longest row starts three Java machines on a busy machine and waits for a quorum: a minute and a half at most."""

LONGEST_LOG = 4000


def measure(row: Row, folder: Path | None = None) -> dict[str, Any]:
    """Build a row, take its steps, and take it down. What fails is part of the record, so that other rows go on.

    Packets are kept in ``folder`` if it is given.
    """
    began, testbed = time.monotonic(), Testbed(row)
    measured: dict[str, str] = {}
    counters: tuple[str, ...] = ()
    counts, trouble, exit_code = Counts(), "", 0
    signal.signal(signal.SIGALRM, _give_up)
    signal.alarm(ROW_SECONDS)
    try:
        with testbed:
            for step in row.variant.steps:
                testbed.step_starts.append((time.time_ns(), step.name))
                measured[step.name] = run_step(testbed, step)
            testbed.collect_frames()
            counts, counters = testbed.counts(), testbed.counters()
    except MeshnetError as error:
        trouble, exit_code = "\n".join(error.lines()), error.exit_code
    except Exception:  # a defect of the lab's own
        trouble, exit_code = traceback.format_exc(limit=6), EXIT_FAILED
    finally:
        signal.alarm(0)
    if folder is not None:
        _keep_packets(testbed, folder / row.scenario.name)
    if row.variant.rules is not None and measured.get(OWN_POD_STEP) == LOOP:  # as the measurements say it
        measured[CLIENT_STEP] = LOOP
    measured = {name: word for name, word in measured.items() if name in row.expected}
    good = not trouble and measured == row.expected
    sidecar = row.variant.sidecar
    told = SidecarTraits(SEGMENT_SIZES, sidecar_settings(row).connect_to == "loopback", sidecar.kind != "none")
    arrows, omitted = build_arrows(testbed.frames, told, testbed.step_starts)
    moment = testbed.snapshots[0] if testbed.snapshots else None
    return {
        "name": row.name,
        "expected": row.expected,
        "predicted": predict_outcomes(row),
        "measured": measured,
        "ok": good,
        "error": trouble,
        "exit_code": exit_code,
        "seconds": round(time.monotonic() - began, 2),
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
        "sockets": moment.sockets if moment else (),
        "conntrack": moment.conntrack if moment else (),
        "counters": counters,
        "logs": {} if good else {name: text[-LONGEST_LOG:] for name, text in testbed.logs().items() if text.strip()},
    }


def _give_up(*_: object) -> None:
    raise TimeoutError(f"this row took longer than {ROW_SECONDS} s")


def _keep_packets(testbed: Testbed, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for interface in sorted({frame.interface for frame in testbed.frames}):
        name = f"{testbed.row.name.replace(' ', '-').replace(',', '')}-{interface}.pcap".lstrip("-")
        write_pcap(folder / name, [frame for frame in testbed.frames if frame.interface == interface])
