"""Parse the flags and environment variables of ``meshnet-init``. Avoids click, which would slow pod start-up."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import SPEC_VARIABLE
from meshnet.core.model.plan import BackendOption
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.core.model.value import rare_value
from meshnet.core.spec.dialects.flags import parse_flags
from meshnet.core.spec.dialects.istio import (
    EMPTY_LOOKUP,
    IdLookup,
    is_dual_stack,
    istio_families,
    istio_proxy_warnings,
    limit_families,
    requested_profile,
    spec_from_options,
)
from meshnet.core.spec.dialects.istio_names import MESHNET_VARIABLES, PROFILE
from meshnet.core.spec.dialects.istio_options import (
    ALL_OPTIONS,
    BEHAVIOUR_OPTIONS,
    RULE_OPTIONS,
    Option,
    OptionValue,
    parse_go_bool,
)

SPEC_OPTION = Option(
    "spec",
    "",
    "value",
    f"Load the rules of this spec file, or - for standard input. {SPEC_VARIABLE} can hold the spec's text instead.",
)
MESHNET_OPTIONS: tuple[Option, ...] = (
    SPEC_OPTION,
    Option(
        "profile",
        "",
        "value",
        "Rules to generate: istio (default, same as istio-iptables) or meshnet (fixes known bugs in Istio's rules).",
    ),
    Option(
        "original-source",
        "",
        "bool",
        "Let the proxy connect from the client's address in REDIRECT mode too. Selects the meshnet profile.",
    ),
    Option(
        "connect-to",
        "",
        "value",
        "Address at which the proxy reaches the application: original (default) or loopback. Needs --profile meshnet.",
    ),
    Option(
        "exclude-sources",
        "",
        "list",
        "Client CIDRs that bypass the proxy. Use 'node' for the node's addresses. Needs --profile meshnet.",
    ),
    Option("print-spec", "", "bool", "Print the equivalent spec for 'meshnet apply' and exit."),
    Option("output", "", "value", "Output format: text (default) or json."),
    Option("help", "h", "bool", "Show this help and exit."),
    Option("version", "V", "bool", "Show the version and exit."),
)
OPTIONS: tuple[Option, ...] = (*ALL_OPTIONS, *MESHNET_OPTIONS)
RULE_OPTION_NAMES = frozenset((*(option.name for option in RULE_OPTIONS), *MESHNET_VARIABLES))
"""The options that describe rules, which a spec does too."""

LOGGING_OPTIONS = (
    Option("log_as_json", "", "bool", ""),
    *(Option(f"log_{name}", "", "value", "") for name in ("output_level", "target", "caller", "stacktrace_level")),
    *(Option(f"log_rotate{name}", "", "value", "") for name in ("", "_max_age", "_max_backups", "_max_size")),
    Option("vklog", "", "value", ""),
)
"""Istio's logging flags. Every injected pod passes some of them, so they are accepted and ignored."""

BACKEND_BY_BINARY: dict[str, BackendOption] = {
    "": "auto",
    "nft": "iptables-nft",
    "legacy": "iptables-legacy",
    "iptables-nft": "iptables-nft",
    "iptables-legacy": "iptables-legacy",
}
"""The backend that each value of ``--force-iptables-binary`` selects."""

PROFILE_VARIABLE = PROFILE
VARIABLE_BY_OPTION = {**MESHNET_VARIABLES, "output": "MESHNET_OUTPUT"}
"""The variables for meshnet's own settings. Istio can add variables to its init container, but not flags."""

SERVICE_LINK_SCHEMES = ("tcp://", "udp://", "sctp://")
"""For a Service called envoy, Kubernetes sets ENVOY_PORT to a URL. No other service link has the name of an option."""

SECONDS_PER_UNIT = {"ms": 0.001, "h": 3600.0, "m": 60.0, "s": 1.0}


@rare_value
class Settings:
    """The options that were set, by name. As in istio-iptables, flags override environment variables.

    ``is_injected`` is true for the command line that Istio's injector writes, whose proxy is Istio's.
    ``warnings`` are about the settings that are ignored. ``spec_text`` is the value of MESHNET_SPEC, if that variable
    describes the rules.
    """

    options: Mapping[str, OptionValue]
    is_injected: bool = False
    warnings: tuple[str, ...] = ()
    spec_text: str = ""

    @property
    def spec_file(self) -> str:
        """The value of ``--spec``, or "" without that flag."""
        return self.options["spec"].text if "spec" in self.options else ""

    @property
    def has_spec(self) -> bool:
        """Whether a spec describes the rules, instead of the options."""
        return bool(self.spec_file or self.spec_text)

    def label(self, name: str) -> str:
        """Return the flag or the variable that set one of meshnet's own options."""
        return self.options[name].label

    def flag(self, name: str) -> bool:
        """Return whether a boolean option is set to true."""
        return name in self.options and parse_go_bool(self.options[name].text.strip())

    def parse(self, name: str, parser: Callable[[str], Any], default: Any) -> Any:
        """Return an option's parsed value, or ``default`` if it is unset. Raises SpecError if the value is invalid."""
        if not (text := self.text(name)):
            return default
        try:
            return parser(text)
        except InvalidValue as error:
            raise SpecError([f"{self.options[name].label}: {error}"]) from None

    def text(self, name: str, default: str = "") -> str:
        """Return an option's value without surrounding whitespace, or ``default`` if it is unset or empty."""
        if name not in self.options:
            return default
        return self.options[name].text.strip() or default


def parse_settings(arguments: Sequence[str], environment: Mapping[str, str]) -> Settings:
    """Parse the command line and environment. Raises one SpecError that lists all unknown or malformed flags."""
    # Istio's injected init container passes the subcommand name as its first argument.
    is_injected = bool(arguments) and arguments[0] == "istio-iptables"
    flags = arguments[1:] if is_injected else arguments
    options = _options_from_environment(environment) | _options_from_flags(flags)
    spec_text = environment.get(SPEC_VARIABLE, "")
    warnings = []
    if "spec" in options:
        spec_text = ""
        for name in _rule_options(options):  # only variables are left, and a flag overrides those
            setting = options.pop(name)
            warnings.append(f"{setting.label} is ignored, because --spec describes the rules")
    elif spec_text and (names := _rule_options(options)):
        spec_text = ""
        warnings.append(f"{SPEC_VARIABLE} is ignored, because {options[names[0]].label} describes the rules")
    # Only a variable can still be invalid here, and istio-iptables starts with such a variable.
    for name in _invalid_booleans(options):
        setting = options[name]
        text = printable(setting.text, 40)
        warnings.append(f"{setting.label}: {text!r} is not a boolean and counts as false; use true or false")
        options[name] = OptionValue("false", setting.label)
    if is_injected:
        warnings += istio_proxy_warnings(options)
    return Settings(options, is_injected, tuple(warnings), spec_text)


def _rule_options(options: Mapping[str, OptionValue]) -> list[str]:
    """Return the names of those options that describe rules."""
    return [name for name in options if name in RULE_OPTION_NAMES]


def _options_from_flags(flags: Sequence[str]) -> dict[str, OptionValue]:
    problems: list[str] = []
    parsed = parse_flags(flags, (*OPTIONS, *LOGGING_OPTIONS), lambda *problem: problems.append(": ".join(problem)))
    options = {}
    for option, text in parsed:
        if option.name in VARIABLE_BY_OPTION:
            options[option.name] = OptionValue(text, f"--{option.name}")
        elif option not in LOGGING_OPTIONS:
            options[option.name] = OptionValue(text, option.label)
    for name, error in _invalid_booleans(options).items():
        problems.append(f"{options[name].label}: {error}")
    if "spec" in options:
        problems += _problems_beside_spec(options)
    if problems:
        raise SpecError(problems)
    return options


def _problems_beside_spec(flags: Mapping[str, OptionValue]) -> Iterator[str]:
    if not flags["spec"].text:
        yield "--spec: missing value: pass the path of a spec file"
    for name in _rule_options(flags):
        yield f"{flags[name].label}: cannot be combined with --spec: remove the flag, and set this in the spec"


def _options_from_environment(environment: Mapping[str, str]) -> dict[str, OptionValue]:
    variables = dict(environment)  # os.environ is slow to look up a missing name
    options = {}
    for option in ALL_OPTIONS:
        if setting := _value_from_environment(option, variables):
            options[option.name] = setting
    for name, variable in VARIABLE_BY_OPTION.items():
        if text := variables.get(variable):
            options[name] = OptionValue(text, variable)
    return options


def _invalid_booleans(options: Mapping[str, OptionValue]) -> dict[str, InvalidValue]:
    """Return the error for each boolean option that is neither true nor false."""
    errors = {}
    for option in OPTIONS:
        if option.value_type != "bool" or option.name not in options:
            continue
        try:
            parse_go_bool(options[option.name].text.strip())
        except InvalidValue as error:
            errors[option.name] = error
    return errors


def build_spec(settings: Settings, facts: Facts, id_lookup: IdLookup = EMPTY_LOOKUP) -> Spec:
    """Return the spec that the options describe for a namespace. Raises SpecError listing every invalid option."""
    profile = requested_profile(settings.options)
    spec = spec_from_options(settings.options, profile=profile, id_lookup=id_lookup)
    if profile == "meshnet" and not settings.is_injected:
        return spec
    # Istio's proxy listens only in the families that Istio's own rules would intercept.
    return limit_families(spec, istio_families(facts, dual_stack=is_dual_stack(settings.options)))


def validate_choices(settings: Settings) -> None:
    """Raise SpecError if any option with a fixed set of choices has an invalid value."""
    output_format = settings.text("output", "text")
    profile = settings.text("profile", "istio")
    problems = []
    if output_format not in ("text", "json"):
        problems.append(f"{settings.label('output')}: invalid format ({output_format}): use text or json")
    if profile not in ("istio", "meshnet"):
        problems.append(f"{settings.label('profile')}: unknown profile ({profile}): use istio or meshnet")
    if (connect_to := settings.text("connect-to", "original")) not in ("original", "loopback"):
        problems.append(f"{settings.label('connect-to')}: invalid value ({connect_to}): use original or loopback")
    if settings.text("force-iptables-binary") not in BACKEND_BY_BINARY:
        binary = settings.options["force-iptables-binary"]
        problems.append(f"{binary.label}: unknown iptables variant ({binary.text}): use nft or legacy")
    if problems:
        raise SpecError(problems)


def _value_from_environment(option: Option, environment: Mapping[str, str]) -> OptionValue | None:
    """Return an option's value from the environment, or None if it is unset.

    Some options have several variables. As in istio-iptables, the last one wins: ISTIO_META_DNS_CAPTURE overrides
    REDIRECT_DNS. An empty variable means an empty list for a list option, and is otherwise ignored.
    """
    texts = [environment[name] for name in (option.variable, *option.extra_variables) if name in environment]
    if option.variable.endswith("_PORT"):
        texts = [text for text in texts if not text.startswith(SERVICE_LINK_SCHEMES)]
    candidates = [text for text in texts if text or option.value_type == "list"]
    return OptionValue(candidates[-1], option.label) if candidates else None


def parse_duration(text: str) -> float:
    """Parse a Go-style duration (5s, 500ms, 1m30s) or a plain number of seconds, and return seconds.

    Raises InvalidValue unless the duration is positive and at most one hour.
    """
    has_unit = bool(text.strip("0123456789."))
    rest = text if has_unit else f"{text}s"
    total = 0.0
    while rest:
        after_number = rest.lstrip("0123456789.")
        number = rest.removesuffix(after_number)
        unit = next((unit for unit in SECONDS_PER_UNIT if after_number.startswith(unit)), "")
        if not unit or not number.replace(".", "", 1).isdecimal():
            break
        total += float(number) * SECONDS_PER_UNIT[unit]
        rest = after_number.removeprefix(unit)
    if rest or not 0 < total <= SECONDS_PER_UNIT["h"]:
        raise InvalidValue(f"invalid duration ({text})", "use a value such as 5s or 500ms, up to 1h")
    return total


def help_lines() -> Iterator[str]:
    """Yield the lines of the ``--help`` output."""
    yield from (
        "Usage: meshnet-init [FLAGS]",
        "",
        "Install the rules that redirect a pod's traffic to its sidecar. Takes a spec, or the same flags and",
        "environment variables as istio-iptables. It is safe to run again: only rules that differ are replaced.",
        "",
    )
    for title, options in (
        ("Rules", RULE_OPTIONS),
        ("Behaviour", BEHAVIOUR_OPTIONS),
        ("Additional flags", MESHNET_OPTIONS),
    ):
        yield f"{title}:"
        for option in options:
            yield from _option_help(option)
        yield ""
    yield from (
        "Exit codes:",
        "  0    success",
        "  2    invalid flag, value or spec",
        "  3    the kernel, iptables or nft reported an error",
        "  4    permission denied, or not supported on this system",
        "  126  validation failed: connections aren't redirected",
        "",
        "Examples:",
        "  meshnet-init --spec pod.yaml",
        "  meshnet-init -p 15001 -z 15006 -u 1337 -m REDIRECT -i '*' -b '*' -d 15090,15021,15020",
        "  meshnet-init -m TPROXY -i '*' -b '*' --profile meshnet --print-spec",
        "  meshnet-init --cleanup-only",
    )


def _option_help(option: Option) -> Iterator[str]:
    short = f"-{option.short}, " if option.short else "    "
    placeholder = {"bool": "", "list": " LIST", "value": " VALUE", "seconds": " DURATION"}[option.value_type]
    if option is SPEC_OPTION:
        placeholder = " FILE"
    yield f"  {short}--{option.name}{placeholder}"
    description = option.description
    if option.name in VARIABLE_BY_OPTION:
        description += f" [{VARIABLE_BY_OPTION[option.name]}]"
    elif option not in MESHNET_OPTIONS:
        variables = ", ".join((option.variable, *option.extra_variables))
        description += f" [{variables}]"
    yield f"          {description}"
