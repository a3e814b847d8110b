"""``meshnet confirm`` and the prompt of ``apply --confirm-within``: keep a change, or roll it back."""

import contextlib
import os
import select
import sys
import termios
import time
from typing import Any

import click

import meshnet
from meshnet.cli import output
from meshnet.cli.options import netns_options, output_option
from meshnet.core.kernel.netns import namespace_ref, open_namespace
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.errors import EXIT_NEGATIVE, EXIT_OK
from meshnet.host import confirm as unconfirmed

PROMPT = "Type yes to keep the change, or no to roll it back now: "


@click.command()
@netns_options
@click.option("--reject", is_flag=True, help="Roll the change back now instead of keeping it.")
@output_option
def confirm(reject: bool, output_format: str, **options: Any) -> int:
    """Keep the change made by `meshnet apply --confirm-within`.

    Run this from a new login, which proves that logins still work. The exit code is 1 if no change is waiting.

    \b
    Example:
      ssh HOST meshnet confirm
    """
    was_waiting = meshnet.confirm(**options, reject=reject)
    text = "rolled back" if reject else "confirmed: the change stays"
    result = {"confirmed": was_waiting and not reject, "rolled_back": was_waiting and reject}
    output.print_result(
        result, output_format, text if was_waiting else "no change is waiting: it may have been rolled back"
    )
    return EXIT_OK if was_waiting else EXIT_NEGATIVE


def has_terminal() -> bool:
    """Return whether somebody can answer. A background job would be stopped if it read from the terminal."""
    try:
        return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:
        return False


def agrees(question: str) -> bool:
    """Ask on the terminal, and return whether the answer is yes."""
    click.echo(question, err=True, nl=False)
    return os.read(sys.stdin.fileno(), 1024).strip().lower() in (b"y", b"yes")


def ask(netns: str | None, pid: int | None) -> bool:
    """Wait for a decision here or from another login, or for the time to run out. Return whether the change stays."""
    with open_namespace(namespace_ref(netns, pid)) as namespace:
        record = unconfirmed.open_record(namespace)
        if record is None:
            return False
        with record:
            termios.tcflush(sys.stdin, termios.TCIFLUSH)  # keys pressed earlier prove nothing
            answer = ""
            try:
                click.echo(PROMPT, err=True, nl=False)
                while not answer and unconfirmed.is_watched(record):
                    answer = _read_answer()
            except KeyboardInterrupt:
                answer = "no"
            if answer:
                with NamespaceLock(namespace):
                    unconfirmed.decide(namespace, record, "confirmed" if answer.startswith("y") else "rejected")
            else:
                with contextlib.suppress(OSError):  # the terminal is gone
                    output.print_stderr("")
            return unconfirmed.await_result(record)


def _read_answer() -> str:
    """Return yes or no, or "" after a short wait. The end of input is no answer: another login may confirm."""
    if not select.select([sys.stdin], [], [], 0.2)[0]:
        return ""
    with contextlib.suppress(OSError):
        if line := os.read(sys.stdin.fileno(), 1024):
            answer = line.decode(errors="replace").strip().lower()
            if answer in ("y", "yes", "n", "no"):
                return answer
            click.echo(PROMPT, err=True, nl=False)
    time.sleep(0.2)
    return ""
