"""In-process tests of ``meshnet-init``. Tests that need a namespace are in tests/netns/init/test_init.py."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.spec.dialects.istio_options import BEHAVIOUR_OPTIONS, RULE_OPTIONS
from meshnet.core.spec.load import load_text
from meshnet.init import main as init
from meshnet.init.flags import MESHNET_OPTIONS, OPTIONS, VARIABLE_BY_OPTION
from tests.running import run_command

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.core.model.spec import Spec

    RunInit = Callable[..., tuple[int, str, str]]

ROOT = Path(__file__).resolve().parents[3]
IPV4 = Facts((4,), global_ipv4=True)
DUAL = Facts((4, 6), global_ipv4=True, global_ipv6=True, resolvers=(parse_cidr("10.96.0.10/32"),))
IPV6 = Facts((4, 6), global_ipv6=True)
LINK_LOCAL = Facts((4, 6), global_ipv4=True)
NEITHER = Facts((4, 6))


@pytest.fixture
def run_init(capsys: pytest.CaptureFixture[str]) -> RunInit:
    def run(*args: str, **variables: str) -> tuple[int, str, str]:
        code = init.main(args, variables)
        out, err = capsys.readouterr()
        return code, out, err

    return run


@pytest.fixture
def spec(run_init: RunInit, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Spec]:
    """Return a function that runs --print-spec with the given namespace facts and parses the output."""

    def run(facts: Facts, *args: str, **variables: str) -> Spec:
        monkeypatch.setattr(init, "_read_facts", lambda namespace: facts)
        code, out, err = run_init("--print-spec", *args, **variables)
        assert code == 0, err
        return load_text(out, "s.yaml")

    return run


@pytest.mark.parametrize(
    ("facts", "args", "istio", "meshnet"),
    [
        (IPV4, (), (4,), "auto"),
        (DUAL, (), (4,), "auto"),
        (IPV6, (), (4, 6), "auto"),
        (NEITHER, (), (4,), "auto"),
        (IPV4, ("--dual-stack",), (4,), "auto"),
        (DUAL, ("--dual-stack",), (4, 6), "auto"),
        (IPV6, ("--dual-stack",), (4, 6), "auto"),
        (LINK_LOCAL, ("--dual-stack",), (4,), "auto"),
        (NEITHER, ("--dual-stack",), (4, 6), "auto"),
        (DUAL, ("--dual-stack=false",), (4,), "auto"),
    ],
)
def test_families(
    spec: Callable[..., Spec], facts: Facts, args: tuple[str, ...], istio: object, meshnet: object
) -> None:
    assert spec(facts, *args).families == istio
    assert spec(facts, *args, "--profile", "meshnet").families == meshnet


def test_cidrs_of_a_missing_family_are_accepted(spec: Callable[..., Spec]) -> None:
    """A mesh uses the same CIDR list and --dual-stack setting for all its pods."""
    for profile in ("istio", "meshnet"):
        args = ("-i", "*", "-x", "10.0.0.0/8,fd00::/8", "--dual-stack", "--profile", profile)
        assert len(spec(IPV4, *args).outbound.exclude_cidrs) == 2


def test_note_about_unintercepted_ipv6(run_init: RunInit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(init, "_read_facts", lambda namespace: DUAL)
    assert "--dual-stack (ISTIO_DUAL_STACK) to intercept IPv6" in run_init("--print-spec")[2]
    assert run_init("--print-spec", "--dual-stack")[2] == ""


def test_variables_and_flags_together(spec: Callable[..., Spec]) -> None:
    result = spec(DUAL, "-b", "80", ISTIO_INBOUND_PORTS="9999", REDIRECT_DNS="true", ISTIO_META_DNS_CAPTURE="false")
    assert [str(ports) for ports in result.inbound.ports] == ["80"]
    assert result.dns.capture == "off"


def test_user_and_group_names_are_resolved_locally(spec: Callable[..., Spec]) -> None:
    result = spec(DUAL, "-u", "root", "-g", "root", ENVOY_USER="nobody-such")
    assert (result.sidecar.uids, result.sidecar.gids) == ((0,), (0,))


@pytest.mark.parametrize(
    ("args", "namespace"),
    [
        ((), NamespaceRef("current")),
        (("--network-namespace", "/proc/1/ns/net"), NamespaceRef("path", "/proc/1/ns/net")),
        (("--network-namespace", "pod-1", "--cni-mode"), NamespaceRef("name", "pod-1")),
    ],
)
def test_namespace_selection(
    args: tuple[str, ...], namespace: NamespaceRef, run_init: RunInit, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested: list[NamespaceRef] = []

    def facts(reference: NamespaceRef) -> Facts:
        requested.append(reference)
        return IPV4

    monkeypatch.setattr(init, "_read_facts", facts)
    assert run_init("--print-spec", *args)[0] == 0
    assert requested == [namespace]


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (("--profile", "linkerd"), 2, "--profile: unknown profile (linkerd): use istio or meshnet"),
        (("--output", "yaml"), 2, "--output: invalid format (yaml): use text or json"),
        (("--force-iptables-binary", "iptables"), 2, "unknown iptables variant (iptables): use nft or legacy"),
        (("--cni-mode",), 2, "--cni-mode (CNI_MODE) requires --network-namespace (NETWORK_NAMESPACE)"),
        (("--skip-rule-apply", "-b", "x"), 2, "invalid port (x)"),
        (("--print-spec", "-b", "x"), 2, "invalid port (x)"),
        (("--network-namespace", "/no/such/path", "--print-spec"), 3, "/no/such/path"),
    ],
)
def test_invalid_arguments(run_init: RunInit, args: tuple[str, ...], code: int, message: str) -> None:
    result, out, err = run_init(*args)
    assert (result, out) == (code, "")
    assert message in err
    assert all(line.startswith("meshnet-init: ") for line in err.splitlines())


def test_invalid_environment_variable(run_init: RunInit) -> None:
    code, _, err = run_init("--help", FORCE_IPTABLES_BINARY="bpf")
    assert code == 0, err
    code, _, err = run_init("--print-spec", FORCE_IPTABLES_BINARY="bpf")
    assert (code, "(FORCE_IPTABLES_BINARY): unknown iptables variant" in err) == (2, True)


@pytest.mark.parametrize("args", [("--output", "json"), ("--output=json",)])
def test_an_error_as_json(run_init: RunInit, args: tuple[str, ...]) -> None:
    code, out, _ = run_init("--print-spec", "-b", "x", *args)
    assert code == 2
    assert json.loads(out)["error"]["lines"]


def test_help_and_version(run_init: RunInit) -> None:
    assert run_init("-h")[1].startswith("Usage: meshnet-init ")
    assert run_init("--version")[1].startswith("meshnet-init, version ")
    assert run_init("--help=false", "-V")[1].startswith("meshnet-init, version ")


def test_skip_rule_apply_and_unprivileged_dry_run_open_no_session(
    run_init: RunInit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(init, "_read_facts", lambda namespace: IPV4)
    monkeypatch.setattr(init, "_open_session", lambda *_: pytest.fail("unexpected session"))
    assert run_init("--skip-rule-apply", "-b", "*") == (0, "", "")
    monkeypatch.setattr(init, "missing_capabilities", lambda names: names)
    code, out, err = run_init("-n", "-b", "*", "-f")
    assert (code, "-A ISTIO_INBOUND" in out, "an empty namespace" in err) == (0, True, True)


def test_print_spec_and_skip_rule_apply_override_cleanup(run_init: RunInit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(init, "_read_facts", lambda namespace: IPV4)
    monkeypatch.setattr(init, "_open_session", lambda *_: pytest.fail("unexpected session"))
    assert run_init("--cleanup-only", "--print-spec")[1].startswith("apiVersion: meshnet/")
    assert run_init("--cleanup-only", "--skip-rule-apply") == (0, "", "")


def test_warning_about_missing_resolvers(run_init: RunInit, monkeypatch: pytest.MonkeyPatch) -> None:
    """istio-iptables silently captures no DNS in this case, which is hard to diagnose."""
    monkeypatch.setattr(init, "missing_capabilities", lambda names: names)
    for facts, warned in ((IPV4, True), (DUAL, False)):
        monkeypatch.setattr(init, "_read_facts", lambda namespace, facts=facts: facts)
        code, out, err = run_init("-n", "-i", "*", "--redirect-dns", "--dual-stack")
        assert (code, "lists no name servers" in err, "15053" in out) == (0, warned, not warned)
        assert "lists no name servers" not in run_init("-n", "-i", "*", "--redirect-dns", "--capture-all-dns")[2]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), BrokenPipeError(), PermissionError(13, "Permission denied")])
def test_exit_code_for_exceptions(
    error: BaseException, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(settings: object) -> int:
        raise error

    monkeypatch.setattr(init, "_dispatch", fail)
    codes = {KeyboardInterrupt: 130, BrokenPipeError: 0, PermissionError: 3}
    assert init.main((), {}) == codes[type(error)]
    assert "Traceback" not in capsys.readouterr().err


@pytest.mark.quick_cases(5)
@pytest.mark.parametrize(
    ("args", "redirected", "code"),
    [
        ("--version", ">&-", 0),
        ("--version", "2>&-", 0),
        ("-b x --print-spec", "2>&-", 2),
        ("-b x --print-spec", ">&- 2>&-", 2),
        ("-b x --print-spec", "2>/dev/full", 2),
        ("--version", ">/dev/full", 3),
        ("--print-spec", ">/dev/full", 3),
        ("--print-spec --output json", "2>/dev/full", 0),
        ("--help", "| head -n 1; exit ${PIPESTATUS[0]}", 0),
        ("--help", "| true; exit ${PIPESTATUS[0]}", 0),
    ],
)
def test_closed_or_full_output_streams(args: str, redirected: str, code: int) -> None:
    """Truncated output is an error, but a closed stream is not."""
    program = f"import sys; sys.path.insert(0, {str(ROOT)!r}); from meshnet.init.main import run; run()"
    script = f'"$0" -I -S -c "$1" {args} {redirected}'
    process = run_command(("bash", "-c", script, sys.executable, program))
    assert process.returncode == code, process.stderr
    assert "Traceback" not in process.stderr
    assert "meshnet-init: -" not in process.stdout


args = st.one_of(
    st.sampled_from([f"--{option.name}" for option in OPTIONS]),
    st.sampled_from([f"-{option.short}" for option in OPTIONS if option.short]),
    st.sampled_from(("*", "", "80", "TPROXY", "10.0.0.0/8", "::/0", "true", "nft", "json", "meshnet", "1337", "root")),
    st.text(max_size=6),
)


variables = st.dictionaries(
    st.sampled_from(
        [name for option in (*RULE_OPTIONS, *BEHAVIOUR_OPTIONS) for name in (option.variable, *option.extra_variables)]
    ),
    st.one_of(args, st.sampled_from((" true ", "false\n", " ", ",", "*,80"))),
    max_size=5,
)


@pytest.mark.slow
@given(st.lists(args, max_size=8), variables)
def test_no_command_line_ends_in_a_traceback(arguments: list[str], variables: dict[str, str]) -> None:
    """The random arguments are surrounded by flags that prevent any rules from being written."""
    command_line: Any = ["--print-spec", "--native-nftables=false", "--cleanup-only=false", *arguments]
    command_line += ["--print-spec", "--cleanup-only=false", "--network-namespace", "/proc/self/ns/net"]
    assert init.main(command_line, variables) in (0, 2, 3, 4)


@pytest.mark.parametrize("flags", ["--exclude-sources 10.0.0.1", "--connect-to loopback -b 80 -m TPROXY"])
def test_profile_hint_names_the_flag(spec: Callable[..., Spec], flags: str) -> None:
    with pytest.raises(AssertionError, match="use --profile meshnet"):
        spec(IPV4, *flags.split())


def test_port_0_and_lo_are_ignored_as_istio_tolerates_them(spec: Callable[..., Spec]) -> None:
    assert spec(IPV4, "-b", "*", "-d", "15090,0", "-c", "lo") == spec(IPV4, "-b", "*", "-d", "15090")


@pytest.mark.parametrize("variable", ["ISTIO_META_DNS_CAPTURE", "ISTIO_DUAL_STACK", "INVALID_DROP", "CLEANUP_ONLY"])
def test_a_variable_that_is_no_boolean_is_false_as_in_istio(spec, run_init, variable):
    assert spec(DUAL, "-b", "*", **{variable: "off"}) == spec(DUAL, "-b", "*")
    assert "'off' is not a boolean and counts as false" in run_init("--print-spec", **{variable: "off"})[2]


@pytest.mark.parametrize("profile", ["istio", "meshnet"])
@pytest.mark.parametrize("excluded", ["net1,eth1", "net+"])
def test_an_interface_may_be_excluded_and_a_guest_s(spec, profile, excluded):
    interfaces = spec(IPV4, "-i", "*", "-k", "net1", "-c", excluded, "--profile", profile).interfaces
    assert (interfaces.exclude, interfaces.guest) == (tuple(excluded.split(",")), ("net1",))


def test_every_setting_has_a_variable(spec, run_init):
    pod = ("-m", "TPROXY", "-b", "8080")
    flags = ("--profile", "meshnet", "--connect-to", "loopback", "--exclude-sources", "192.0.2.1")
    variables = {"MESHNET_PROFILE": "meshnet", "MESHNET_CONNECT_TO": "loopback", "MESHNET_EXCLUDE_SOURCES": "192.0.2.1"}
    assert spec(IPV4, *pod, **variables) == spec(IPV4, *pod, *flags)
    assert spec(IPV4, *pod, "--connect-to", "original", **variables).inbound.connect_to == "original"
    code, out, _ = run_init(MESHNET_CONNECT_TO="there", MESHNET_OUTPUT="json")
    assert (code, json.loads(out)["error"]["lines"][0].partition(":")[0]) == (2, "MESHNET_CONNECT_TO")
    without_variable = {option.name for option in MESHNET_OPTIONS} - {*VARIABLE_BY_OPTION, "spec"}
    assert without_variable == {"print-spec", "help", "version"}  # actions, which would leave a pod without rules


@pytest.fixture
def unprivileged(monkeypatch):
    monkeypatch.setattr(init, "_read_facts", lambda namespace: IPV4)
    monkeypatch.setattr(init, "missing_capabilities", lambda names: names)


@pytest.mark.usefixtures("unprivileged")
def test_no_loop_warning_for_the_proxy_that_istio_runs_as_root(run_init):
    flags = ("-m", "TPROXY", "-u", "1337", "-b", "*", "--dry-run")
    assert "redirect loop" in run_init(*flags)[2]
    _, _, log = run_init("istio-iptables", *flags)
    assert "redirect loop" not in log
    assert "(port clash); set MESHNET_PROFILE to meshnet" in log


@pytest.mark.usefixtures("unprivileged")
def test_connect_to_says_that_istio_needs_a_sidecar_resource(run_init):
    flags = ("-m", "TPROXY", "-b", "80", "--profile", "meshnet", "--dry-run")
    assert "defaultEndpoint" in run_init("istio-iptables", *flags, MESHNET_CONNECT_TO="loopback")[2]
    assert "defaultEndpoint" not in run_init(*flags, MESHNET_CONNECT_TO="loopback")[2]


@pytest.mark.usefixtures("unprivileged")
def test_original_source_alone_gives_redirect_mode_a_return_path(run_init):
    flags = ("-m", "REDIRECT", "-b", "*", "--dry-run")
    _, rules, _ = run_init(*flags, "--original-source")
    assert "out.original-source.restore" in rules
    assert run_init(*flags, MESHNET_ORIGINAL_SOURCE="true")[1] == rules
    assert run_init(*flags, "--original-source=false", MESHNET_ORIGINAL_SOURCE="true")[1] == run_init(*flags)[1]
    code, _, log = run_init(*flags, "--original-source", "--profile", "istio")
    assert code == 2
    assert "--original-source: the istio profile" in log
