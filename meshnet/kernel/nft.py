"""The ``nft`` program: one text, one transaction, in the namespace that the calling thread is in."""

from __future__ import annotations

from meshnet.kernel.run import start
from meshnet.kernel.tasks import deferred_task, process_task
from meshnet.model.errors import MissingToolError, ToolError, UnsupportedError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.run import CommandResult
    from meshnet.kernel.tasks import Task

NEEDS: dict[tuple[int, int, int], str] = {
    (0, 9, 1): "tproxy",
    (0, 9, 2): "redirect in family inet",
    (0, 9, 7): "comments on tables",
}
"""Which version of nft brought what every table of ours has (its release announcements). 1.0.6 is the oldest one that
the tests run."""

HINTS = {
    "Operation not permitted": "the process needs CAP_NET_ADMIN in the namespace",
    "Could not process rule: No such file or directory": "this kernel lacks a module: nft_tproxy, nft_redir, "
    "nft_socket, nft_ct or nft_chain_nat; Linux 5.2 and later have nat in family inet",
    "expecting string": "is that name a word of nft's own? Another one under nftables.table in the spec",
    "not supported": "this kernel lacks nf_tables or a part of it; Linux 5.2 and later have nat in family inet",
}


def begin_version() -> Task[str]:
    """Ask which version is installed; ``finish`` gives it, such as ``1.0.6``.

    MissingToolError when there is none, UnsupportedError when it is too old for what our tables need.
    """
    return process_task(start(["nft", "--version"], timeout=10.0), _version)


def begin_apply(text: str) -> Task[None]:
    """Start to carry out a text, all of it or nothing, and return at once; ``finish`` raises ToolError with the line
    that was refused."""
    return process_task(start(["nft", "-f", "-"], text=text), lambda ran: _written(ran, text))


def begin_list(name: str) -> Task[str]:
    """Start to print a table of family inet, with the kernel's numbers for its rules. ``finish`` gives the text, or
    none if nft isn't installed, doesn't understand the table, or takes the name for a word of its own."""
    # A pod names its tables: one that begins with a dash would be an option, and -f reads a file.
    if not name[:1].isalpha() or not name.replace("-", "_").isidentifier() or not name.isascii():
        return deferred_task(lambda: "")
    try:
        return process_task(
            start(["nft", "-a", "-y", "list", "table", "inet", name]), lambda ran: ran.out if ran.ok else ""
        )
    except MissingToolError:
        return deferred_task(lambda: "")


def parse_version(said: str) -> tuple[int, int, int]:
    """The version in ``nftables v1.0.6 (Lester Gooch #5)``; zeros when there is none."""
    word = next((word[1:] for word in said.split() if word.startswith("v") and word[1:2].isdigit()), "")
    parts = [int(part) if part.isdigit() else 0 for part in (*word.split("."), "0", "0")[:3]]
    return (parts[0], parts[1], parts[2])


def _version(ran: CommandResult) -> str:
    if not ran.ok:
        raise ToolError("nft doesn't say its version", detail=ran.err)
    found = parse_version(ran.out)
    said = ".".join(map(str, found))
    lacking = [
        f"nft {said} has no {what}: {'.'.join(map(str, since))} or later"
        for since, what in NEEDS.items()
        if found < since
    ]
    if lacking:
        raise UnsupportedError(lacking, hint="a newer package nftables, or another --backend")
    return said


def _written(ran: CommandResult, text: str) -> None:
    if ran.ok:
        return
    hint = next((hint for words, hint in HINTS.items() if words in ran.err), "")
    if ran.code < 0:
        raise ToolError(f"nft was ended by signal {-ran.code}", detail=ran.err)
    line = _line(ran.err, text)
    raise ToolError(f"nft refused: {line}" if line else "nft refused", hint=hint, detail=ran.err)


def _line(said: str, text: str) -> str:
    """nft names the place as ``/dev/stdin:7:3-12: Error: …``."""
    place = said.partition(":")[2].partition(":")[0]
    lines = text.splitlines()
    return lines[int(place) - 1].strip() if place.isdigit() and 0 < int(place) <= len(lines) else ""
