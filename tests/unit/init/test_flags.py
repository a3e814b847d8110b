from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.spec.dialects.istio_options import ALL_OPTIONS, BEHAVIOUR_OPTIONS, RULE_OPTIONS
from meshnet.init.flags import MESHNET_OPTIONS, OPTIONS, help_lines, parse_duration, parse_settings

if TYPE_CHECKING:
    from meshnet.core.spec.dialects.istio_options import Option

SHORT = {option.short: option for option in OPTIONS if option.short}


def parsed_options(*args: str, **variables: str) -> dict[str, str]:
    return {name: value.text for name, value in parse_settings(args, variables).options.items()}


def error_lines(*args: str, **variables: str) -> list[str]:
    with pytest.raises(SpecError) as caught:
        parse_settings(args, variables)
    return caught.value.lines()


@pytest.mark.parametrize(
    "args",
    [
        ("-b", "80"),
        ("-b80",),
        ("-b=80",),
        ("--istio-inbound-ports", "80"),
        ("--istio-inbound-ports=80",),
        ("-b", "9", "-b", "80"),
        ("istio-iptables", "-b", "80"),
        ("--log_output_level=default:info", "-b", "80"),
        ("--log_output_level", "default:info", "--log_as_json", "-b", "80"),
        ("--log_rotate_max_age", "30", "--log_target", "stdout", "--vklog", "9", "--log_caller", "", "-b", "80"),
    ],
    ids=" ".join,
)
def test_equivalent_spellings(args: tuple[str, ...]) -> None:
    assert parsed_options(*args) == {"istio-inbound-ports": "80"}


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (("-n",), {"dry-run": "true"}),
        (("-n=false",), {"dry-run": "false"}),
        (("--dry-run=0",), {"dry-run": "0"}),
        (("-nf",), {"dry-run": "true", "restore-format": "true"}),
        (("-nfb", "80"), {"dry-run": "true", "restore-format": "true", "istio-inbound-ports": "80"}),
        (("-nb80",), {"dry-run": "true", "istio-inbound-ports": "80"}),
        (("-x", ""), {"istio-service-exclude-cidr": ""}),
        (("-i", "*"), {"istio-service-cidr": "*"}),
        (("-b", "-n"), {"istio-inbound-ports": "-n"}),
        (("--host-nsenter-exec", "--restore-format=true"), {"host-nsenter-exec": "true", "restore-format": "true"}),
        ((), {}),
    ],
)
def test_flags(args: tuple[str, ...], expected: dict[str, str]) -> None:
    assert parsed_options(*args) == expected


@pytest.mark.parametrize(
    ("args", "line"),
    [
        (("--istio-inbound-port", "80"), "--istio-inbound-port: unknown flag: did you mean --istio-inbound-ports?"),
        (("-y",), "-y: unknown flag: see --help for the supported flags"),
        (("-ny",), "-y: unknown flag: see --help for the supported flags"),
        (("--",), "--: unknown flag: see --help for the supported flags"),
        (("-",), "-: unexpected argument: pass only flags, as --FLAG VALUE or --FLAG=VALUE"),
        (("",), '"": unexpected argument: pass only flags, as --FLAG VALUE or --FLAG=VALUE'),
        (("--dry-run", "true"), "true: unexpected argument: pass only flags, as --FLAG VALUE or --FLAG=VALUE"),
        (("-n=maybe",), "--dry-run (-n, DRY_RUN): invalid boolean (maybe): use true or false"),
        (("--dry-run=",), "--dry-run (-n, DRY_RUN): invalid boolean (): use true or false"),
    ],
)
def test_invalid_flags(args: tuple[str, ...], line: str) -> None:
    assert error_lines(*args)[0] == line


def test_missing_value() -> None:
    (line,) = error_lines("-b")
    assert line.startswith("--istio-inbound-ports (-b, ISTIO_INBOUND_PORTS): missing value: ")


def test_all_invalid_flags_are_reported_together() -> None:
    assert len(error_lines("--one", "-y", "loose", "-n=maybe", "--drop-invalid=perhaps")) == 5


def test_a_flag_wins_over_a_variable() -> None:
    assert parsed_options("-b", "", ISTIO_INBOUND_PORTS="80") == {"istio-inbound-ports": ""}
    assert parsed_options("--redirect-dns=false", ISTIO_META_DNS_CAPTURE="true") == {"redirect-dns": "false"}


@pytest.mark.parametrize(
    ("name", "later"),
    [
        ("REDIRECT_DNS", "ISTIO_META_DNS_CAPTURE"),
        ("DROP_INVALID", "INVALID_DROP"),
        ("DUAL_STACK", "ISTIO_DUAL_STACK"),
        ("ISTIO_AGENT_DUAL_STACK", "ISTIO_DUAL_STACK"),
    ],
)
def test_later_variable_wins(name: str, later: str) -> None:
    """istio-iptables reads both into the same setting, in this order."""
    option = next(option.name for option in RULE_OPTIONS if later in (option.variable, *option.extra_variables))
    assert parsed_options(**{name: "true"}) == {option: "true"}
    assert parsed_options(**{later: "true"}) == {option: "true"}
    assert parsed_options(**{name: "true", later: "false"}) == {option: "false"}
    assert parsed_options(**{name: "false", later: "true"}) == {option: "true"}
    assert parsed_options(**{name: "true", later: ""}) == {option: "true"}


def test_empty_variable_counts_only_for_lists() -> None:
    """Manifests often set empty variables. For groups, empty means none, whereas unset means all."""
    assert parsed_options(ISTIO_OUTBOUND_OWNER_GROUPS="") == {"istio-outbound-owner-groups": ""}
    assert parsed_options(INBOUND_CAPTURE_PORT="", REDIRECT_DNS="", PROBE_TIMEOUT="") == {}


def test_meshnet_flags_have_no_unprefixed_variables() -> None:
    """A pod may use HELP, OUTPUT and VERSION for other purposes."""
    assert parsed_options(**{option.variable: "x" for option in MESHNET_OPTIONS}) == {}


@pytest.mark.parametrize(
    ("value", "expected"),
    [("5s", 5), ("500ms", 0.5), ("1m", 60), ("1.5s", 1.5), ("2", 2), ("60m", 3600), ("1h", 3600), ("1m30s", 90)],
)
def test_valid_durations(value: str, expected: float) -> None:
    assert parse_duration(value) == expected


@pytest.mark.parametrize(
    "value",
    ["", "0", "0s", "-1s", "2h", "1h1ms", "61m", "s", ".", "1.2.3s", "1m30", "5d", "nan", "inf", "1e3", "\u0663"],
)
def test_invalid_durations(value: str) -> None:
    with pytest.raises(InvalidValue):
        parse_duration(value)


@pytest.mark.parametrize("value", ["true", " true", "1\n"])
def test_whitespace_around_a_boolean_is_ignored(value: str) -> None:
    """Variables that are filled from a file often end in a newline."""
    assert parse_settings((), {"DRY_RUN": value}).flag("dry-run")
    assert not parse_settings((), {"DRY_RUN": value.replace("true", "false").replace("1", "0")}).flag("dry-run")


def test_values_are_parsed_on_demand() -> None:
    settings = parse_settings(("--probe-timeout", " 2s ", "--iptables-probe-port", ""), {})
    assert settings.parse("probe-timeout", parse_duration, 5) == 2
    assert settings.parse("iptables-probe-port", int, 15002) == 15002
    wrong = parse_settings((), {"PROBE_TIMEOUT": "long"})
    with pytest.raises(SpecError) as caught:
        wrong.parse("probe-timeout", parse_duration, 5)
    assert caught.value.lines()[0].startswith("--probe-timeout (PROBE_TIMEOUT): invalid duration (long): ")


def test_the_help_page_has_every_flag_and_variable() -> None:
    page = "\n".join(help_lines())
    for option in OPTIONS:
        assert f"--{option.name}" in page
        assert option in MESHNET_OPTIONS or all(name in page for name in (option.variable, *option.extra_variables))
    assert all(f"  {code}" in page for code in (0, 2, 3, 4, 126))


def test_flag_and_variable_names_are_unique() -> None:
    names = [option.name for option in OPTIONS]
    letters = [option.short for option in OPTIONS if option.short]
    variables = [
        name for option in (*RULE_OPTIONS, *BEHAVIOUR_OPTIONS) for name in (option.variable, *option.extra_variables)
    ]
    for values in (names, letters, variables):
        assert len(values) == len(set(values))


texts = st.one_of(
    st.sampled_from(("", "*", "80", " true ", "f\n", "-n", "--", "=", "a=b", " 80 ", "10.0.0.0/8,::1")), st.text()
)
booleans = st.sampled_from(("true", "false", "1", "0", "T", "F"))


@st.composite
def command_lines(draw: st.DrawFn) -> tuple[list[str], dict[str, str]]:
    """Generate (arguments, expected settings). If an option is repeated, its last value wins."""
    args: list[str] = []
    expected: dict[str, str] = {}
    for option in draw(st.lists(st.sampled_from([option for option in OPTIONS if option.name != "spec"]), max_size=8)):
        text = draw(booleans if option.value_type == "bool" else texts)
        args += draw(st.sampled_from(_spellings(option, text)))
        expected[option.name] = text
    return args, expected


def _spellings(option: Option, text: str) -> list[list[str]]:
    spellings = [[f"--{option.name}={text}"]]
    if option.short:
        spellings.append([f"-{option.short}={text}"])
    if option.value_type == "bool":
        return [*spellings, [f"--{option.name}"]] if text == "true" else spellings
    spellings.append([f"--{option.name}", text])
    if option.short:
        spellings.append([f"-{option.short}", text])
        if text and not text.startswith("="):
            spellings.append([f"-{option.short}{text}"])
    return spellings


@pytest.mark.slow
@given(command_lines())
def test_generated_command_lines_round_trip(case: tuple[list[str], dict[str, str]]) -> None:
    args, expected = case
    assert parsed_options(*args) == expected


flags = [f"--{option.name}" for option in OPTIONS] + [f"-{letter}" for letter in SHORT]
anything = st.one_of(st.sampled_from(flags), texts, st.from_regex(r"-{0,3}[a-z=_]{0,9}", fullmatch=True))
names = st.sampled_from(
    [name for option in (*RULE_OPTIONS, *BEHAVIOUR_OPTIONS) for name in (option.variable, *option.extra_variables)]
)


@given(st.lists(anything, max_size=9), st.dictionaries(names, texts, max_size=5))
def test_parsing_raises_only_spec_errors(args: list[str], variables: dict[str, str]) -> None:
    try:
        settings = parse_settings(args, variables)
    except SpecError as error:
        assert error.lines()
    else:
        assert set(settings.options) <= {option.name for option in OPTIONS}
        assert {settings.flag(option.name) for option in OPTIONS if option.value_type == "bool"} <= {True, False}


@pytest.mark.parametrize("scheme", ["tcp", "udp", "sctp"])
def test_service_links_are_not_options(scheme):
    """Kubernetes sets these variables for a Service whose name is any prefix of an option's name."""
    services = {option.variable.rsplit("_", count)[0] for option in ALL_OPTIONS for count in range(6)}
    url = f"{scheme}://10.96.0.7:80"
    links = {"SERVICE_HOST": "10.96.0.7", "SERVICE_PORT": "80", "PORT": url, f"PORT_80_{scheme.upper()}": url}
    environment = {f"{service}_{suffix}": text for service in services for suffix, text in links.items()}
    assert parse_settings([], environment).options == {}
    assert parse_settings([], environment | {"ENVOY_PORT": "15002"}).text("envoy-port") == "15002"
