from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.model.text import printable, split_tokens


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("eth0", "eth0"),
        ("x\nnet e a sh#", "x\\nnet e a sh#"),
        ("\x1b[2J", "\\x1b[2J"),
        ("\udcff", "\\udcff"),
        ("a" * 61, "a" * 59 + "…"),
    ],
)
def test_nothing_acts_upon_a_terminal(text: str, shown: str) -> None:
    assert printable(text) == shown


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("-A X -j DROP", ["-A", "X", "-j", "DROP"]),
        ('-m comment --comment "a b" -j X', ["-m", "comment", "--comment", "a b", "-j", "X"]),
        (r'--comment "say \"hi\" \\"', ["--comment", 'say "hi" \\']),
        ('--comment ""', ["--comment", ""]),
        ('--comment a"b c"d', ["--comment", "ab cd"]),
        ("", []),
    ],
)
def test_words_are_cut_as_the_tools_cut_them(line, found):
    assert split_tokens(line) == found


@given(st.lists(st.tuples(st.booleans(), st.text('ab-\\"', min_size=1, max_size=4)), max_size=5))
def test_words_come_back_however_they_were_quoted(items):
    """A plain word may stay bare; whichever stand in quotes, one or many, the same words are found."""
    quoted = [
        '"' + word.replace("\\", "\\\\").replace('"', '\\"') + '"' if in_quotes or set(word) & set('\\"') else word
        for in_quotes, word in items
    ]
    assert split_tokens(" ".join(quoted)) == [word for _, word in items]


def test_an_open_quote_ends_with_the_line():
    assert split_tokens('--comment "a b') == ["--comment", "a b"]
