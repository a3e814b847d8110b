"""Today's code continues a release's learned policy and event log."""

import json

import pytest

from meshnet.proxy.policy.file import PolicyFile
from tests.compat.bench import CLIENT
from tests.compat.learned import learn
from tests.compat.recordings import recordings, write_files

pytestmark = recordings("learned")

STABLE_KEYS = ("kind", "protocol", "host", "port", "allowed")


def test_the_policy_allows_what_was_learned(tmp_path, recorded):
    write_files(tmp_path, recorded)
    rules = PolicyFile(str(tmp_path / "learned"), pytest.fail).rules()
    targets = [(CLIENT, 81), ("shop.test", 80), ("2001:db8::1", 8080), (CLIENT, 82)]
    assert [rules.check_host(*target).verdict for target in targets] == ["allowed", "allowed", "allowed", "refused"]


@pytest.mark.slow
def test_the_same_requests_keep_the_policy_and_log_the_same_keys(root_bench, recorded):
    write_files(root_bench.folder, recorded)
    old_events = [json.loads(line) for line in recorded["events"].splitlines()]
    events = learn(root_bench)
    assert (root_bench.folder / "learned").read_text() == recorded["learned"]
    assert events[: len(old_events)] == old_events
    new_events = events[len(old_events) :]
    for old in old_events:
        twins = [new for new in new_events if all(new[key] == old[key] for key in STABLE_KEYS)]
        assert twins and twins[0].keys() >= old.keys(), old
