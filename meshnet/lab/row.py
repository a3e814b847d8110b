"""One row from beginning to end, as data for a report: what was expected, what was measured, and what tells why."""

from __future__ import annotations

import signal
import time
import traceback

from meshnet.lab.capture import write_pcap
from meshnet.lab.measured import ELSE, MEASURED
from meshnet.lab.predict import predicted
from meshnet.lab.scenario import LOOP
from meshnet.lab.servers import Counts
from meshnet.lab.steps import take
from meshnet.lab.story import Told, story
from meshnet.lab.world import SEGMENT_SIZES, World, settings_of_row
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
    began, world = time.monotonic(), World(row)
    measured: dict[str, str] = {}
    counters: tuple[str, ...] = ()
    counts, trouble, exit_code = Counts(), "", 0
    signal.signal(signal.SIGALRM, _give_up)
    signal.alarm(ROW_SECONDS)
    try:
        with world:
            for step in row.variant.steps:
                world.begun.append((time.time_ns(), step.name))
                measured[step.name] = take(world, step)
            world.watch()
            counts, counters = world.counts(), world.counters()
    except MeshnetError as error:
        trouble, exit_code = "\n".join(error.lines()), error.exit_code
    except Exception:  # a defect of the lab's own
        trouble, exit_code = traceback.format_exc(limit=6), EXIT_FAILED
    finally:
        signal.alarm(0)
    if folder is not None:
        _keep_packets(world, folder / row.scenario.name)
    if row.variant.rules is not None and measured.get(ELSE) == LOOP:  # as the measurements say it
        measured[MEASURED] = LOOP
    measured = {name: word for name, word in measured.items() if name in row.expected}
    good = not trouble and measured == row.expected
    sidecar = row.variant.sidecar
    told = Told(SEGMENT_SIZES, settings_of_row(row).connect_to == "loopback", sidecar.kind != "none")
    arrows, left_out = story(world.frames, told, world.begun)
    moment = world.moments[0] if world.moments else None
    return {
        "name": row.name,
        "expected": row.expected,
        "predicted": predicted(row),
        "measured": measured,
        "ok": good,
        "trouble": trouble,
        "exit_code": exit_code,
        "seconds": round(time.monotonic() - began, 2),
        "sidecar": {
            "kind": sidecar.kind,
            "inbound": counts.inbound,
            "outbound": counts.outbound,
            "refused": counts.loops,
            "failed": counts.failures,
        },
        "packets": len(world.frames),
        "arrows": [arrow.data for arrow in arrows],
        "left_out": left_out,
        "sockets": moment.sockets if moment else (),
        "tracked": moment.tracked if moment else (),
        "counters": counters,
        "logs": {} if good else {name: text[-LONGEST_LOG:] for name, text in world.logs().items() if text.strip()},
    }


def _give_up(*_: object) -> None:
    raise TimeoutError(f"this row took longer than {ROW_SECONDS} s")


def _keep_packets(world: World, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for interface in sorted({frame.interface for frame in world.frames}):
        name = f"{world.row.name.replace(' ', '-').replace(',', '')}-{interface}.pcap".lstrip("-")
        write_pcap(folder / name, [frame for frame in world.frames if frame.interface == interface])
