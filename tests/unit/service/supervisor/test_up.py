import pytest

from meshnet.host.flag_spec import Flags
from meshnet.service.reloads import EDIT_SECONDS
from meshnet.service.supervisor.up import SpecArguments


@pytest.mark.parametrize("becomes_folder", [False, True])
def test_a_policy_that_stays_away_causes_one_reload(tmp_path, clock, becomes_folder):
    policy = tmp_path / "policy"
    policy.write_text("allow example.org\n")
    source = SpecArguments([], Flags({}, policy=str(policy)))
    source.note_policy()
    policy.unlink()
    if becomes_folder:
        policy.mkdir()
    assert not source.has_new_policy(clock)  # an editor may be saving it
    clock.now += EDIT_SECONDS
    assert source.has_new_policy(clock)
    source.note_policy()
    assert not source.has_new_policy(clock)
