"""Split the command line of iptables or iptables-restore."""

from __future__ import annotations

import re

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.core.model.value import value

LONG_VERBS = {
    "--append": "-A", "--insert": "-I", "--delete": "-D", "--replace": "-R", "--check": "-C", "--new-chain": "-N",
    "--new": "-N", "--delete-chain": "-X", "--rename-chain": "-E", "--policy": "-P", "--flush": "-F", "--zero": "-Z",
    "--list": "-L", "--list-rules": "-S", "--version": "-V", "--help": "-h",
}  # fmt: skip
OPERAND_COUNTS = {
    "-A": (1, 1), "-C": (1, 1), "-I": (1, 2), "-D": (1, 2), "-R": (2, 2), "-N": (1, 1), "-E": (2, 2), "-P": (2, 2),
    "-X": (0, 1), "-F": (0, 1), "-Z": (0, 2), "-L": (0, 2), "-S": (0, 2), "-V": (0, 0), "-h": (0, 1),
}  # fmt: skip
"""The least and the most words that follow each verb."""
RULE_VERBS = ("-A", "-C", "-I", "-D", "-R")
QUERIES = ("-C", "-L", "-S", "-Z", "-V", "-h")
FREE_TEXT = ("--comment", "--log-prefix", "--nflog-prefix", "--string")
LISTING_FLAG = re.compile(r"-[nx]|--numeric|--exact|--line(?:-num(?:bers?)?)?")
IGNORED_FLAG = re.compile(r"-v|--verbose|-[wW][0-9]*+|--wait(?:-interval)?")
FLAG_GROUP = re.compile(r"-[nvx]++[LSZF]?")
ATTACHED_VALUE = re.compile(r"(-[AIDRCNXEPFZLStpsdiojgm])(.+)")


@value
class Arguments:
    """A parsed iptables command line.

    ``operands`` follow the verb, such as a chain and a position. ``rule`` holds the other words.
    """

    verb: str
    table: str
    operands: tuple[str, ...]
    rule: tuple[str, ...]


def split_arguments(arguments: list[str]) -> Arguments:
    """The verb is "" if there is none. Raises RuleSyntaxError if there are several."""
    verb = table = ""
    operands: list[str] = []
    rule: list[str] = []
    words = arguments[::-1]
    while words:
        word = words.pop()
        if parts := _parts(word):
            words += reversed(parts)
        elif word in FREE_TEXT and words:
            rule += [word, words.pop()]
        elif word in ("-t", "--table") and words:
            table = words.pop()
        elif IGNORED_FLAG.fullmatch(word):
            if words and words[-1].isdigit() and "w" in word.lower():
                words.pop()
        elif (short := LONG_VERBS.get(word, word)) in OPERAND_COUNTS:
            if verb and {verb, short} != {"-L", "-Z"}:
                raise RuleSyntaxError(f"iptables takes only one of {verb} and {short}")
            verb = "-L" if verb else short
            while words and len(operands) < OPERAND_COUNTS[verb][1] and not words[-1].startswith(("-", "!")):
                operands.append(words.pop())
        else:
            rule.append(word)
    if verb == "-L":
        rule = [word for word in rule if not LISTING_FLAG.fullmatch(word)]
    return Arguments(verb, table, tuple(operands), tuple(rule))


def _parts(word: str) -> list[str]:
    """Return the words that getopt sees in one such as ``-nvL``, ``-ptcp`` or ``--dport=80``, or []."""
    if word.startswith("--"):
        return word.split("=", 1) if "=" in word else []
    if len(word) > 2 and FLAG_GROUP.fullmatch(word):
        return [f"-{letter}" for letter in word[1:]]
    attached = ATTACHED_VALUE.fullmatch(word)
    return list(attached.groups()) if attached else []


@value
class RestoreOptions:
    noflush: bool = False
    is_test: bool = False
    table: str = ""
    path: str = ""


def split_restore_options(arguments: list[str]) -> RestoreOptions:
    flags: set[str] = set()
    table = path = ""
    words = arguments[::-1]
    while words:
        word = words.pop()
        if word.startswith(("--table=", "--wait=", "--wait-interval=")):
            words += reversed(word.split("=", 1))
        elif re.fullmatch(r"-[cvnt].{1,8}|-T.++", word):
            words += [word[2:] if word[1] == "T" else f"-{word[2:]}", word[:2]]
        elif word in ("-T", "--table") and words:
            table = words.pop()
        elif word in ("-n", "--noflush", "-t", "--test", "-c", "--counters"):
            flags.add(word.lstrip("-")[0])
        elif IGNORED_FLAG.fullmatch(word):
            if words and words[-1].isdigit():
                words.pop()
        elif word.startswith("-") or path:
            raise RuleSyntaxError(f"unsupported argument for iptables-restore: {word[:80]}")
        else:
            path = word
    return RestoreOptions("n" in flags, "t" in flags, table, path)
