"""The command line and the environment of ``meshnet-init``, read without click: its start is a pod's start."""

from __future__ import annotations

from meshnet.model.errors import InvalidValue, SpecError
from meshnet.model.value import value
from meshnet.spec.dialects.flags import parse_flags
from meshnet.spec.dialects.istio_options import (
    ALL_OPTIONS,
    BEHAVIOUR_OPTIONS,
    RULE_OPTIONS,
    Option,
    OptionValue,
    parse_go_bool,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from typing import Any

    from meshnet.reconciler.session import BackendOption

MESHNET_OPTIONS: tuple[Option, ...] = (
    Option("profile", "", "value", "istio (the original's rules, and the default) or meshnet (the corrected ones)."),
    Option(
        "connect-to",
        "",
        "value",
        "original (the default), or loopback: the proxy reaches the application at 127.0.0.1. For profile meshnet.",
    ),
    Option(
        "exclude-sources",
        "",
        "list",
        "With --profile meshnet: clients' blocks whose connections are left alone; node for the pod's node.",
    ),
    Option("print-spec", "", "flag", "Print the same as a meshnet spec, for meshnet apply, and do nothing."),
    Option("output", "", "value", "text or json."),
    Option("help", "h", "flag", "Print this page."),
    Option("version", "V", "flag", "Print the version."),
)
OPTIONS: tuple[Option, ...] = (*ALL_OPTIONS, *MESHNET_OPTIONS)
LOGGING_OPTIONS = (
    Option("log_as_json", "", "flag", ""),
    *(Option(f"log_{name}", "", "value", "") for name in ("output_level", "target", "caller", "stacktrace_level")),
    *(Option(f"log_rotate{name}", "", "value", "") for name in ("", "_max_age", "_max_backups", "_max_size")),
    Option("vklog", "", "value", ""),
)
"""Flags of the original's logging library. They stand in every injected pod, and have no meaning here."""

BACKEND_BY_BINARY: dict[str, BackendOption] = {
    "": "auto",
    "nft": "iptables-nft",
    "legacy": "iptables-legacy",
    "iptables-nft": "iptables-nft",
    "iptables-legacy": "iptables-legacy",
}
"""Which backend a word of ``--force-iptables-binary`` is."""

SECONDS_PER_UNIT = {"ms": 0.001, "h": 3600.0, "m": 60.0, "s": 1.0}


@value
class Settings:
    """What was asked for, by option name; flags of the command line win over variables, as in the original."""

    options: Mapping[str, OptionValue]

    def flag(self, name: str) -> bool:
        return name in self.options and parse_go_bool(self.options[name].text.strip())

    def read(self, name: str, reader: Callable[[str], Any], default: Any) -> Any:
        """The value of an option; SpecError names the flag, the variable and the value."""
        if not (text := self.text(name)):
            return default
        try:
            return reader(text)
        except InvalidValue as wrong:
            raise SpecError([f"{self.options[name].label}: {wrong}"]) from None

    def text(self, name: str, default: str = "") -> str:
        return self.options[name].text.strip() or default if name in self.options else default


def parse_settings(arguments: Sequence[str], environment: Mapping[str, str]) -> Settings:
    """The settings; SpecError names every flag that isn't one, or lacks its value, at once."""
    problems: list[str] = []
    arguments = list(arguments)
    given = {name: word for option in ALL_OPTIONS if (name := option.name) and (word := _variable(option, environment))}
    words = arguments[1:] if arguments[:1] == ["istio-iptables"] else arguments  # what an injected container is told
    found = parse_flags(words, (*OPTIONS, *LOGGING_OPTIONS), lambda *problem: problems.append(": ".join(problem)))
    given |= {option.name: OptionValue(text, option.label) for option, text in found if option.description}
    for option in OPTIONS:
        if option.value_type == "flag" and option.name in given:
            word = given[option.name]
            try:
                parse_go_bool(word.text.strip())
            except InvalidValue as wrong:
                problems.append(f"{word.label}: {wrong}")
    if problems:
        raise SpecError(problems)
    return Settings(given)


def validate_choices(settings: Settings) -> None:
    """SpecError names every option whose word is none of its few."""
    form, profile = settings.text("output", "text"), settings.text("profile", "istio")
    wrong = []
    if form not in ("text", "json"):
        wrong.append(f"--output: not a form ({form}): text or json")
    if profile not in ("istio", "meshnet"):
        wrong.append(f"--profile: not a profile ({profile}): istio or meshnet")
    if (address := settings.text("connect-to", "original")) not in ("original", "loopback"):
        wrong.append(f"--connect-to: not an address ({address}): original or loopback")
    if settings.text("force-iptables-binary") not in BACKEND_BY_BINARY:
        word = settings.options["force-iptables-binary"]
        wrong.append(f"{word.label}: no variant of iptables ({word.text}): nft or legacy")
    if wrong:
        raise SpecError(wrong)


def _variable(option: Option, environment: Mapping[str, str]) -> OptionValue | None:
    """The last of the option's variables, as in the original: ISTIO_META_DNS_CAPTURE wins over REDIRECT_DNS.

    An empty one counts as none, but for a list: with ISTIO_OUTBOUND_OWNER_GROUPS="" no group is captured.
    """
    texts = [environment[name] for name in (option.variable, *option.extra_variables) if name in environment]
    counting = [text for text in texts if text or option.value_type == "list"]
    return OptionValue(counting[-1], option.label) if counting else None


def parse_duration(word: str) -> float:
    """A time in Go's form (5s, 500ms, 1m30s) or a bare number of seconds; not more than an hour."""
    total, rest = 0.0, word if word.strip("0123456789.") else f"{word}s"
    while rest:
        digits = rest[: len(rest) - len(rest.lstrip("0123456789."))]
        unit = next((unit for unit in SECONDS_PER_UNIT if rest.startswith(unit, len(digits))), "")
        if not unit or not digits.replace(".", "", 1).isdecimal():
            break
        total += float(digits) * SECONDS_PER_UNIT[unit]
        rest = rest[len(digits) + len(unit) :]
    if rest or not 0 < total <= SECONDS_PER_UNIT["h"]:
        raise InvalidValue(f"not a time ({word})", "such as 5s or 500ms, at most 1h")
    return total


def help_lines() -> Iterator[str]:
    """The help page, like a page of a manual."""
    yield from (
        "Usage: meshnet-init [FLAGS]",
        "",
        "Write the rules that lead a pod's traffic through its sidecar, with istio-iptables' flags and variables.",
        "Run it again: nothing changes. Run it with other flags: the old rules are replaced in one go.",
        "",
    )
    for title, options in (
        ("Rules", RULE_OPTIONS),
        ("Behaviour", BEHAVIOUR_OPTIONS),
        ("meshnet's own", MESHNET_OPTIONS),
    ):
        yield f"{title}:"
        for option in options:
            short = f"-{option.short}, " if option.short else "    "
            takes = {"flag": "", "list": " LIST", "value": " WORD", "seconds": " TIME"}[option.value_type]
            yield f"  {short}--{option.name}{takes}"
            variables = (
                "" if option in MESHNET_OPTIONS else f" [{', '.join((option.variable, *option.extra_variables))}]"
            )
            yield f"          {option.description}{variables}"
        yield ""
    yield from (
        "Exit codes:",
        "  0    fine",
        "  2    a wrong flag or value",
        "  3    the kernel or a tool refused",
        "  4    not permitted, or not supported here",
        "  126  the validation found that connections aren't redirected",
        "",
        "Examples:",
        "  meshnet-init -p 15001 -z 15006 -u 1337 -m REDIRECT -i '*' -b '*' -d 15090,15021,15020",
        "  meshnet-init -m TPROXY -i '*' -b '*' --profile meshnet --print-spec",
        "  meshnet-init --cleanup-only",
    )
