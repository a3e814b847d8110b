"""Help, suggestions, errors, completion and colour, which all commands share."""

import io
import re

import click
import pytest
from click.shell_completion import ShellComplete

from meshnet import compat
from meshnet.cli import colour, main

HOST = "apiVersion: meshnet/v1\nkind: Host\nrules:\n"


@pytest.mark.parametrize("name", sorted(main.COMMANDS))
def test_help_has_every_option_and_nothing_cut_off(run_cli, name):
    _, out, _ = run_cli(name, "--help")
    command = main.meshnet.get_command(click.Context(main.meshnet), name)
    flags = {flag for one in command.params if isinstance(one, click.Option) and not one.hidden for flag in one.opts}
    shown, earlier = set(re.findall(r"--?[\w-]+", out)), set(compat.RENAMED_FLAGS.get(name, ()))
    assert flags - shown == earlier
    assert "<=x" not in out and not re.search(r"(?m)[a-z,]\.\.\.$", out)


@pytest.mark.parametrize(
    ("line", "same_as"),
    [
        ("version", "--version"),
        ("help", "--help"),
        ("help lab run", "lab run --help"),
        ("help run false", "run --help"),
        ("envoy SPEC --max-connections 7", "envoy SPEC --connections 7"),
        ("explain SPEC --from 10.0.0.7 --to 10.0.0.9:81", "explain SPEC --src 10.0.0.7 --dst 10.0.0.9 --dport 81"),
        ("explain SPEC --to [fd00::9]:53 --udp", "explain SPEC --dst fd00::9 --dport 53 --proto udp"),
        ("explain SPEC --from root --to 10.0.0.9", "explain SPEC --out --uid 0 --dst 10.0.0.9"),
    ],
)
def test_two_spellings_give_one_answer(run_cli, spec_file, line, same_as):
    first, second = (run_cli(*text.replace("SPEC", spec_file).split()) for text in (line, same_as))
    assert first == second and first[0] == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("apply", "missing argument SPEC"),
        ("up --from-user root,4321-4322,no-such-user", "--from-user: unknown user no-such-user"),
        ("status a", "unexpected argument: a"),
        ("explain --dport 70000", "--dport: 70000 is not in the range 0 to 65535"),
        ("explain --from 10.0.0", "--from: invalid IPv4 address (10.0.0)"),
        ("explain --from no-such-user", "--from: unknown address or user (no-such-user)"),
        ("explain --from root --in", "--from USER cannot be combined with --in"),
        ("explain --from root --uid 1", "--from USER cannot be combined with --uid"),
        ("explain --to 10.0.0.9:http", "--to: invalid port (http)"),
        ("explain --to 10.0.0.9:80 --dport 81", "--to HOST:PORT cannot be combined with --dport"),
        ("explain --udp --proto icmp", "--udp cannot be combined with --proto"),
        ("trace --netns absent --follow --udp", "--follow cannot be combined with --udp"),
        ("remove --netns absent a.yaml --name a", "SPEC cannot be combined with --name"),
    ],
)
def test_error_names_what_was_typed(run_cli, line, message):
    code, _, err = run_cli(*line.split())
    assert (code, err.splitlines()[0]) == (2, f"meshnet: {message}")


def test_long_help_has_groups(run_cli):
    _, out, _ = run_cli("doctor", "--help")
    assert out.index("One connection:") < out.index("\n  --try") < out.index("Assumptions about the proxy:")
    assert "[default: 30]" in out


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("down", "remove"),
        ("stauts", "status"),
        ("lab lst", "list"),
        ("explain --source 192.0.2.1", "--from"),
        ("trace --destination x", "--to"),
        ("explain --tcp", "--udp or --proto"),
        ("doctor --src x", "--from"),
        ("up --user alice", "--from-user"),
        ("apply --nents pod", "--netns"),
        ("apply --dry", "--dry-run"),
        ("apply --name a", None),
        ("remove --patients 3", None),
        ("watchdog", "watch"),
        ("compose", None),
    ],
)
def test_suggestion(run_cli, line, suggestion):
    code, _, err = run_cli(*line.split())
    assert code == 2 and re.findall(r"Did you mean (.*)\?", err) == ([suggestion] if suggestion else [])


@pytest.mark.parametrize("line", ["apply", "apply a b", "apply a --pid x", "apply a --nope", "lab nope", "nope"])
def test_mistakes_have_the_style_of_other_errors(run_cli, line):
    code, out, err = run_cli(*line.split())
    assert (code, out) == (2, "")
    assert re.fullmatch(r"meshnet: .*\nmeshnet:   next: see `meshnet[a-z ]* --help`\n", err)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("up --from-user 4321 --allow a.test b.test --print-spec", "commas"),
        ("up --deny a.test b.test --from-user 4321", "commas"),
        ("up --from-user 4321 b.test", "repeat a flag"),
        ("run --allow a.test b.test -- true", "commas"),
    ],
)
def test_second_value_of_a_flag_is_named(run_cli, line, hint):
    code, _, err = run_cli(*line.split())
    assert code == 2 and "unexpected argument: b.test" in err and hint in err


@pytest.mark.parametrize(("word", "action"), [("allow", "direct"), ("DROP", "reject"), ("rejct", "reject")])
def test_action_of_another_firewall_gets_meshnets(run_cli, tmp_path, word, action):
    spec = tmp_path / "spec.yaml"
    spec.write_text(f"{HOST}- {{from: {{users: [4321]}}, action: {word}}}\n")
    assert f"did you mean {action}?" in run_cli("compile", str(spec))[2]


def test_earlier_spelling_still_works(run_cli):
    flags = ("up", "--from-user", "4321", "--allow", "a.test,b.test")
    code, out, err = run_cli(*flags, "--print")
    assert code == 0 and "b.test" in out and run_cli(*flags, "--print-spec") == (code, out, err)


@pytest.mark.parametrize("pattern", ["*.github.com", "*.example.org:443", "*"])
@pytest.mark.parametrize("form", ['{domains: ["*.a.test", %s]}', "\n    domains:\n    - %s"])
def test_hint_for_an_unquoted_wildcard_can_be_followed(run_cli, tmp_path, pattern, form):
    spec = tmp_path / "spec.yaml"
    text = f"{HOST}- from: {{users: [4321]}}\n  action: reject\n  to: {form}\n"
    spec.write_text(text % pattern)
    assert f'write "{pattern}" with the quotes' in run_cli("compile", str(spec))[2]
    spec.write_text(text % f'"{pattern}"')
    assert run_cli("compile", str(spec), "--print-spec")[0] == 0


@pytest.mark.parametrize(
    ("name", "encoded"),
    [("straße.test", "xn--strae-oqa.test"), ("*.Faß.de", "*.xn--fa-hia.de"), ("βόλος.com", "xn--nxasmm1c.com")],
)
def test_ambiguous_name_gets_its_punycode_form(run_cli, tmp_path, name, encoded):
    (tmp_path / "names.txt").write_text(f"münchen.test\n{name}\n", encoding="utf-8")
    spec = tmp_path / "spec.yaml"
    spec.write_text(HOST + "- {from: {users: [4321]}, to: {domainFiles: [names.txt]}, action: reject}\n")
    assert f"{encoded.removeprefix('*.')}, the punycode" in run_cli("compile", str(spec))[2]
    assert f"with {encoded}," in run_cli("up", "--from-user", "4321", "--allow", name, "--print-spec")[2]
    (tmp_path / "names.txt").write_text(encoded)
    assert run_cli("compile", str(spec), "--print-spec")[0] == 0


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("apply p", "file,p"),
        ("verify p", "file,p"),
        ("up p", "file,p"),
        ("compare a p", "file,p"),
        ("lab up p", "file,p"),
        ("explain --rules p", "file,p"),
        ("watch --dir p", "dir,p"),
        ("up --from-user ro", "plain,root"),
        ("explain --gid ro", "plain,root"),
        ("up --from-interface l", "plain,lo"),
        ("lab run ./my", "file,./my"),
        ("lab run source-h", "plain,source-hidden"),
        ("lab up --scenario source-h", "plain,source-hidden"),
        ("apply --backend nft", "plain,nftables"),
    ],
)
def test_completion(line, expected):
    *words, typed = line.split()
    items = ShellComplete(main.meshnet, {}, "meshnet", "_MESHNET_COMPLETE").get_completions(words, typed)
    assert expected in [f"{item.type},{item.value}" for item in items]


def test_completion_is_silent_without_the_namespace():
    completer = ShellComplete(main.meshnet, {}, "meshnet", "_MESHNET_COMPLETE")
    assert completer.get_completions(["remove", "--netns", "no-such-namespace", "--name"], "") == []


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("stream", "term", "no_color", "count"),
    [(Terminal, "xterm", "", 3), (Terminal, "xterm", "1", 0), (Terminal, "dumb", "", 0), (io.StringIO, "xterm", "", 0)],
)
def test_colour_needs_a_terminal_that_wants_it(monkeypatch, stream, term, no_color, count):
    monkeypatch.setenv("TERM", term)
    monkeypatch.setenv("NO_COLOR", no_color)
    report = "error (IPv4): a reply is lost\n   the rule's comment says error: none\n   fix: add a rule\nlan: in sync"
    painted = colour.paint_labels(report, stream())
    assert painted.count("\x1b[0m") == count and click.unstyle(painted) == report
    assert (colour.paint("applied", colour.SUCCESS, stream()) != "applied") == bool(count)


@pytest.mark.parametrize("rule", [":FORWARD DROP [0:0]", "-A FORWARD -p tcp --dport 8111 -j DROP"])
def test_explain_says_when_it_takes_a_routers_destination_for_local(run_cli, tmp_path, rule):
    (tmp_path / "saved").write_text(f"*filter\n{rule}\nCOMMIT\n")
    line = ("explain", "--rules", str(tmp_path / "saved"), "--from", "192.168.7.20", "--to", "203.0.113.9:8111")
    assert "assuming that 203.0.113.9 is local" in run_cli(*line)[2]
    _, out, err = run_cli(*line, "--address", "192.168.7.1/24")
    assert out.startswith("dropped") and "assuming" not in err


@pytest.mark.parametrize("address", ["10.0.0.7:8111", "[fd00::7]:8111"])
def test_a_forward_with_a_port_in_its_address_is_told_the_field(run_cli, tmp_path, address):
    rule = f"- {{from: {{interfaces: [wan]}}, to: {{ports: [80]}}, action: forward, address: '{address}'}}"
    (tmp_path / "spec.yaml").write_text(HOST + rule)
    code, _, err = run_cli("compile", str(tmp_path / "spec.yaml"))
    assert code == 2 and "port: 8111" in " ".join(err.split())
