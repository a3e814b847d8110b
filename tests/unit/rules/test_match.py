from __future__ import annotations

import pytest

from meshnet.model.errors import UnsupportedError
from meshnet.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.rules.match import check_safe_name, format_number_range, iptables_negation, nft_negation


@pytest.mark.parametrize(
    "word", ["", "a b", "-j", "!", "a\n", 'a"', "a'", "a\\b", "a;b", "{a", "a#", "@a", "\u2028", "é"]
)
def test_a_word_that_a_tool_could_take_for_something_else(word):
    with pytest.raises(UnsupportedError):
        check_safe_name(word)


def test_words_of_a_rule():
    assert check_safe_name("eth0.100") == "eth0.100"
    assert (iptables_negation(True), iptables_negation(False), nft_negation(True), nft_negation(False)) == (
        "! ",
        "",
        "!= ",
        "",
    )
    assert (format_number_range(5, 5), format_number_range(5, 9), format_number_range(5, 9, ":")) == ("5", "5-9", "5:9")


def test_what_is_unknown_is_never_written():
    for part in (UnknownMatch(("-m", "x")), UnknownTarget(("X",))):
        with pytest.raises(UnsupportedError, match="can't express"):
            part.to_iptables(None)  # type: ignore[arg-type]
        with pytest.raises(UnsupportedError, match="can't express"):
            part.to_nft(None)  # type: ignore[arg-type]
