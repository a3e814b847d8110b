"""The table of checks: stages, limits, and checks that fail."""

from itertools import count
from unittest.mock import Mock

from meshnet.checks import table
from meshnet.checks.table import Check, Stage, run_checks


def test_a_check_stops_at_its_limit_of_distinct_warnings():
    check = Check("numbers", lambda _: (str(number // 2) for number in count()), limit=3)
    assert check.run(None) == ["0", "1", "2"]


def test_a_failure_keeps_the_earlier_warnings_and_the_later_checks(monkeypatch):
    def fails(_):
        yield "first"
        raise OSError("no such file")

    monkeypatch.setattr(table, "CHECKS", (Check("the file", fails), Check("more", lambda _: ["last"])))
    first, failure, last = run_checks(Mock(), Stage.BEFORE)
    assert (first, last) == ("first", "last")
    assert failure.startswith("cannot check the file: ") and "no such file" in failure


def test_stages_and_units_select_the_checks(monkeypatch):
    checks = (
        Check("a", lambda _: ["restart"], is_about_restarts=True),
        Check("b", lambda _: ["after"], Stage.AFTER),
        Check("c", lambda _: ["loaded"], Stage.LOADED),
    )
    monkeypatch.setattr(table, "CHECKS", checks)
    assert run_checks(Mock(), Stage.BEFORE, Stage.AFTER) == ["restart", "after"]
    assert run_checks(Mock(), *Stage, follows_restarts=True) == ["after", "loaded"]
