"""The networks in values of NO_PROXY."""

import pytest

from meshnet.core.model.errors import UsageError
from meshnet.proxy.policy.no_proxy import parse_direct, skipped_entries


def test_a_network_may_be_short_or_have_host_bits():
    rules = parse_direct("169.254/16,10/8,192.168.49.1/24,fd00::1/64,127.0.0.1/8")
    assert [str(rule.host) for rule in rules] == ["169.254.0.0/16", "10.0.0.0/8", "192.168.49.0/24", "fd00::/64"]


@pytest.mark.parametrize("entry", ["10/33", "300.1/16", "a.test/8"])
def test_an_invalid_network_is_named_as_it_was_written(entry):
    with pytest.raises(UsageError, match=entry):
        parse_direct(entry)


@pytest.mark.parametrize("entry", ["/var/run/docker.sock", "unix:///run/a.sock", "<local>", "http://b.test", "web-*"])
@pytest.mark.parametrize("separator", [",", ", ", ";", "|"])
def test_entries_for_other_programs_are_skipped(entry, separator):
    text = separator.join(["localhost", entry, "a.test"])
    assert [rule.host for rule in parse_direct(text)] == ["a.test", "*.a.test"]
    assert skipped_entries(text) == [entry]
