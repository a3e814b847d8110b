"""Ctrl-C at every step of a call: call it again and again, with SIGINT at another bytecode each time.

``python interrupting.py CALL`` prints the steps after which a process or an open file was left, and at the end how many
steps there were. In a process of its own, since the interrupted code is the test's own otherwise.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from meshnet.kernel import run, tasks


def fork():
    return run.start_fork("copy", lambda *_: os._exit(0), timeout=9)


CALLS = {
    "run": (run, lambda: run.run(["true"])),
    "start_fork": (run, lambda: tasks.run_task(lambda: tasks.awaited(fork(), str))),
    "outcomes": (tasks, lambda: tasks.outcomes(lambda _: tasks.awaited(run.start(["true"]), str), "ab")),
}
"""By name: a call, and the module in whose code it is interrupted."""


def interrupted(module, call, step):
    """Whether the call was still under way at that step."""
    parent, left = os.getpid(), step

    def trace(frame, event, _):
        nonlocal left
        if frame.f_code.co_filename != module.__file__:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode" and os.getpid() == parent:
            left -= 1
            if left == 0:
                signal.raise_signal(signal.SIGINT)
        return trace

    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        pass
    finally:
        sys.settrace(None)
    return left <= 0


def left_over():
    return len(os.listdir("/proc/self/fd")), Path("/proc/thread-self/children").read_text()


def main(name):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    step, before = 1, left_over()
    while interrupted(*CALLS[name], step):
        if left_over() != before:
            print("left something at step", step)
            before = left_over()
        step += 1
    print(step - 1, "steps")


if __name__ == "__main__":
    main(sys.argv[1])
