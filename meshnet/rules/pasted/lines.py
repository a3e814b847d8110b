"""Remove what terminals, editors, mail and loggers add to each line."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

Line = tuple[int, str]  # line number in the input, text

ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-9;?]{0,40}[mKhl]|\][^\x07\n]{0,200}\x07)")
TYPOGRAPHY = str.maketrans({"\xa0": " ", "\u202f": " ", "\ufeff": None, "\u200b": None})
CURLY_QUOTES = str.maketrans("\u201c\u201d\u2018\u2019", "\"\"''")
LONG_DASH = re.compile(r"(?<!\S)[\u2013\u2014]([A-Za-z]+)")
PREFIX = re.compile(
    r"""(?:\s*+(?:
        >                                                               # quotation
      | \[?\d{4}[-/]\d\d[-/]\d\d[T\ ]\d\d:\d\d:\d\d[\d.,:+Z-]*+\]?       # timestamp
        (?:\ std(?:out|err)\ F\b)?                                      # CRI log file
      | \[pod/\S++                                                      # kubectl logs --prefix
      | (?!ip6?tables|mark\b)\w[\w.-]*+\ ++\|(?!\S)                     # docker compose logs
      | [A-Z][a-z]{2}\ [\ \d]\d\ \d\d:\d\d:\d\d\ \S++\ [^\s:]++:        # syslog
      | [IWE]\d{4}\ [\d:.]++\ ++\d++\ [^\s\]]++\]                       # klog
      | \[?(?i:info|debug|warn)\]?(?:\[\d++\])?(?!\S)(?:\t[a-z-]++\t)?  # level and scope
      | \d++\t                                                          # cat -n
    ))++""",
    re.VERBOSE,
)
LOGFMT = re.compile(r'(?:time|ts|level)=.{0,200}?\bmsg=("(?:[^"\\]|\\.)*+")')
INLINE_CODE = re.compile(r"(?:[-*] |\d+\. )?`([^`]+)`")
HTML_TAG = re.compile(r"</?(?:pre|code|details)>")


def clean_lines(text: str) -> Iterator[Line]:
    """Yield the lines without decoration. A log record can hold several lines, which then share its number."""
    text = ESCAPE_SEQUENCE.sub("", text).removesuffix("\x1a")
    # Not splitlines(): a rule's comment can contain a form feed or a carriage return.
    for number, raw_line in enumerate(text.split("\n"), 1):
        line = _strip_decoration(raw_line)
        if line.startswith(('{"', "time=", "ts=", "level=")):
            for part in _log_message(_log_message(line)).rstrip("\n").split("\n"):  # Docker wraps another logger
                yield number, _strip_decoration(part)
        elif "\r" in line and '"' not in line:
            yield from ((number, _strip_decoration(part)) for part in line.split("\r"))
        else:
            yield number, line


def _strip_decoration(line: str) -> str:
    if not line.isascii():
        line = line.translate(TYPOGRAPHY)
        if '"' not in line:
            line = LONG_DASH.sub(lambda m: "-" * min(len(m[1]), 2) + m[1], line.translate(CURLY_QUOTES))
    line = line.strip()
    if not line or line.startswith(("-A ", ":", "}", "chain ")):
        return line
    if prefix := PREFIX.match(line):
        line = line[prefix.end() :].lstrip()
    if "<" in line:
        line = HTML_TAG.sub("", line)
    if line.endswith("`") and (code := INLINE_CODE.fullmatch(line)):
        return code[1]
    return line


def _log_message(line: str) -> str:
    """Return the message of a JSON or logfmt record. Any other line is returned unchanged."""
    if line.startswith('{"nftables"'):
        return line
    try:
        if record := LOGFMT.match(line):
            return str(json.loads(record[1], strict=False))
        match json.loads(line):
            case {"log": str(message)} | {"msg": str(message)} | {"message": str(message)}:
                return message
    except (ValueError, RecursionError):
        pass
    return line
