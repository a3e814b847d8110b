"""One call from its variables and its standard input to an exit code and an answer, without a process."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni import entry, verbs
from meshnet.cni.entry import handle_request, read_input
from meshnet.cni.limits import Deadline
from meshnet.kernel.run import run
from meshnet.model.errors import BusyError, CniError, NamespaceError, ToolError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

GOOD = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0", "CNI_NETNS": "/none"}


@pytest.fixture
def asked(tmp_path: Path) -> Callable[..., tuple[int, dict[str, Any]]]:
    def made(verb: str = "ADD", text: bytes | None = None, **more: Any) -> tuple[int, dict[str, Any]]:
        plain = {
            "cniVersion": "1.1.0",
            "name": "net",
            "interception": {},
            "prevResult": {},
            "stateDir": str(tmp_path / "state"),
            "logFile": str(tmp_path / "log"),
        }
        given = json.dumps(plain | more).encode() if text is None else text
        code, answer = handle_request(GOOD | {"CNI_COMMAND": verb}, lambda: given)
        return code, json.loads(answer) if answer else {}

    return made


@pytest.fixture
def standard_input(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The writing end of a pipe that is this process's standard input."""
    before = os.dup(0)
    read, write = os.pipe()
    os.dup2(read, 0)
    os.close(read)
    yield write
    os.dup2(before, 0)
    os.close(before)


@pytest.mark.parametrize("given", [b"", b"no json", b"[]", b"\xff", b'{"cniVersion": "9.9"}', b'{"cniVersion": []}'])
def test_version_answers_whatever_comes(given: bytes) -> None:
    code, answer = handle_request({"CNI_COMMAND": "VERSION"}, lambda: given)
    assert code == 0
    found = json.loads(answer)
    assert found == {"cniVersion": "1.1.0", "supportedVersions": ["0.3.1", "0.4.0", "1.0.0", "1.1.0"]}


def test_version_answers_in_the_version_that_was_named() -> None:
    _, answer = handle_request({"CNI_COMMAND": "VERSION"}, lambda: b'{"cniVersion": "0.4.0"}')
    assert json.loads(answer)["cniVersion"] == "0.4.0"


def test_version_answers_without_a_standard_input() -> None:
    def never() -> bytes:
        raise CniError(5, "nothing came")

    assert handle_request({"CNI_COMMAND": "VERSION"}, never)[0] == 0


@pytest.mark.parametrize(
    ("text", "code", "version"),
    [
        (b"", 6, "1.1.0"),
        (b"[]", 6, "1.1.0"),
        (b'{"cniVersion": 1}', 1, "1.1.0"),
        (b'{"cniVersion": "9.9.9", "name": "net"}', 1, "1.1.0"),
        (b'{"cniVersion": "0.4.0"}', 7, "0.4.0"),
        (b'{"cniVersion": "1.0.0", "name": "net", "intercepton": {}}', 2, "1.0.0"),
    ],
)
def test_an_error_is_of_the_version_that_was_asked_for(
    asked: Callable[..., Any], text: bytes, code: int, version: str
) -> None:
    exit_code, answer = asked(text=text)
    assert (exit_code, answer["code"], answer["cniVersion"]) == (1, code, version)


def test_what_a_verb_refuses_is_logged_with_the_container(asked: Callable[..., Any], tmp_path: Path) -> None:
    code, answer = asked()
    assert (code, answer["code"]) == (1, 3)
    line = (tmp_path / "log").read_text()
    assert "error: ADD net: one: 3: CNI_NETNS" in line


def test_of_many_details_the_log_has_the_first_and_the_answer_all(
    asked: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> str:
        raise CniError(101, "drift", "\n".join(f"line {number}." for number in range(30)))

    monkeypatch.setitem(verbs.HANDLERS, "CHECK", refuse)
    _, answer = asked("CHECK")
    assert answer["details"].count("\n") == 29
    log = (tmp_path / "log").read_text()
    assert "line 19." in log
    assert "line 20." not in log


@pytest.mark.parametrize(
    ("raised", "code"),
    [
        (BusyError("another meshnet is at work there"), 11),
        (NamespaceError("it went away"), 8),
        (KeyboardInterrupt(), 11),
        (MemoryError(), 100),
        (ZeroDivisionError("seven by nothing"), 110),
        (RecursionError(), 110),
    ],
)
def test_whatever_a_verb_raises_becomes_an_error_object(
    asked: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, raised: BaseException, code: int
) -> None:
    def broken(*_: object) -> str:
        raise raised

    monkeypatch.setitem(verbs.HANDLERS, "CHECK", broken)
    exit_code, answer = asked("CHECK")
    assert (exit_code, answer["code"]) == (1, code)


def test_a_call_that_takes_too_long_is_interrupted(
    asked: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def slow(*_: object) -> str:
        run(["sleep", "30"])
        return ""

    monkeypatch.setitem(verbs.HANDLERS, "CHECK", slow)
    monkeypatch.setattr(entry, "TIMEOUT_SECONDS", 0.1)
    assert asked("CHECK")[1] == {
        "cniVersion": "1.1.0",
        "code": 11,
        "msg": "CHECK took longer than 0.1 s",
        "details": "while waiting for sleep",
    }
    assert "CHECK took longer than 0.1 s" in (tmp_path / "log").read_text()


def test_what_a_tool_printed_goes_to_the_log_only(
    asked: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """It may quote a file that only root can read."""

    def refuse(*_: object) -> str:
        raise ToolError("nft refused", hint="do this", detail="Error: root:$6$secret:19000")

    monkeypatch.setitem(verbs.HANDLERS, "CHECK", refuse)
    answer = asked("CHECK")[1]
    assert (answer["msg"], answer["details"]) == ("nft refused", "nft refused\n  next: do this")
    assert "secret" in (tmp_path / "log").read_text()


def test_a_mistake_of_ours_says_where_it_is(asked: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> str:
        raise KeyError("who")

    monkeypatch.setitem(verbs.HANDLERS, "GC", broken)
    assert "KeyError: 'who' (test_entry.py:" in asked("GC")[1]["msg"]


def test_standard_input_is_read_to_its_end(standard_input: int) -> None:
    os.write(standard_input, b'{"cni')
    os.write(standard_input, b'Version": ""}')
    os.close(standard_input)
    assert read_input() == b'{"cniVersion": ""}'


def test_a_standard_input_without_an_end_is_given_up(standard_input: int) -> None:
    os.write(standard_input, b"{")
    with pytest.raises(CniError) as refused, Deadline("ADD", 0.05):
        read_input()
    os.close(standard_input)
    assert refused.value.code == 11


def test_a_standard_input_that_is_too_long_is_given_up_at_once(
    standard_input: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry, "MAX_CONFIG_BYTES", 10)
    os.write(standard_input, b"x" * 11)
    with pytest.raises(CniError) as refused:
        read_input()
    os.close(standard_input)
    assert refused.value.code == 6


def test_a_standard_input_that_can_t_be_read() -> None:
    before = os.dup(0)
    folder = os.open("/", os.O_RDONLY)
    try:
        os.dup2(folder, 0)
        with pytest.raises(CniError) as refused:
            read_input()
    finally:
        os.dup2(before, 0)
        os.close(before)
        os.close(folder)
    assert refused.value.code == 5


@pytest.mark.parametrize(
    ("words", "code", "stream"), [(["--version"], 0, 1), (["-h"], 0, 1), (["install"], 2, 2), (["-V", "-h"], 2, 2)]
)
def test_a_person_who_calls_it_is_told_what_it_is(
    capfd: pytest.CaptureFixture[str], words: list[str], code: int, stream: int
) -> None:
    assert entry._explain(words) == code
    said = capfd.readouterr()
    assert said[stream - 1].startswith("meshnet-cni")
    assert said[2 - stream] == ""
