"""The supervisor's loop, on a clock that jumps to the next event."""

import signal
from functools import partial

import pytest

from meshnet.core.kernel.process.readable import await_readable
from meshnet.core.model.errors import ShortageError, ToolError
from meshnet.host.backlog import read_unmet
from meshnet.proxy.runtime.workers import Stats, Workers
from meshnet.service.reloads import Reloads
from meshnet.service.supervisor.service import MAX_RETIRED, NotYet, Service
from meshnet.service.supervisor.services import Supervisor
from meshnet.service.watch import list_files
from meshnet.service.watch.forked_job import Runner
from tests.unit.service.fakes import HeldRunner, WorkerFactory

HANG_UP = partial(signal.raise_signal, signal.SIGHUP)
TERMINATE = partial(signal.raise_signal, signal.SIGTERM)


class Proxy(Service):
    name = "lan"
    error = None
    is_locked = False
    released_at = None

    def __init__(self, factory, log, *, is_patient=True):
        super().__init__(log, is_patient=is_patient, clock=factory.clock)
        self.factory = factory
        self.attempts = 0
        self.is_listening = True

    def start(self):
        self.attempts += 1
        self.maintain()
        return Workers(1, self.factory.start, self._clock, self.factory)

    def maintain(self):
        if self.error:
            raise self.error

    def close_listeners(self):
        self.is_listening = False

    def can_release(self):
        return not self.is_locked

    def release(self):
        self.released_at = self._clock()


class SpecReloads(Reloads):
    error = None

    def __init__(self, rig, runner, paths=()):
        super().__init__(["lan"], paths, runner, rig.clock)
        self.log = rig.log
        self.times = []

    def attempt(self):
        self.times.append(self._clock())
        if self.error:
            raise self.error

    def log_failure(self, failure):
        self.log.append(failure.message)

    def on_success(self, _result):
        self.log.append("reloaded")


class Rig:
    """A supervisor with one proxy. The clock starts at 100, and ``run`` takes an action for each later time."""

    def __init__(self, factory, namespace):
        self.clock = factory.clock
        self.workers = factory.started
        self.namespace = namespace
        self.log = []
        self.readings = []
        self.proxy = Proxy(factory, self.log.append)

    def run(self, actions, *tasks, until=200):
        self._actions = {until: TERMINATE} | actions
        self._turns = 0
        with Supervisor(self.log.append, clock=self.clock, wait=self._wait) as self.supervisor:
            self.supervisor.report_in(self.namespace)
            self.supervisor.services["lan"] = self.proxy
            assert self.supervisor.run(tasks, lambda: None)

    def read_status(self):
        self.readings.append([unmet.problem for unmet in read_unmet(self.namespace)])

    def kill_worker(self):
        self.workers[-1].end(-9)

    def _wait(self, fds, seconds):
        self._turns += 1
        assert self._turns < 1000, "the loop spins"
        self.clock.now = min([self.clock.now + max(seconds, 0), *self._actions])
        if self.clock.now in self._actions:
            self._actions.pop(self.clock.now)()
        return await_readable(fds, 0)


@pytest.fixture
def rig(clock, namespace):
    with WorkerFactory(clock) as factory:
        yield Rig(factory, namespace)


def setting(subject, **values):
    return partial(vars(subject).update, values)


@pytest.mark.parametrize("error", [None, NotYet(), ToolError("no rules")])
def test_a_dead_worker_is_replaced_at_once_whatever_else_is_stuck(rig, error):
    reloads = SpecReloads(rig, HeldRunner())
    rig.run({101: HANG_UP, 102: setting(rig.proxy, error=error), 105.1: rig.kill_worker}, reloads, until=110)
    assert len(rig.workers) == 2 and rig.workers[1].started <= 105.6
    assert "warning: a process of the proxy was killed by signal 9, so another one starts" in rig.log


def test_only_a_hung_worker_is_killed(rig):
    rig.run({130.1: lambda: setattr(rig.workers[0], "is_hung", True)})
    assert len(rig.workers) == 2 and 138 < rig.workers[1].started <= 141.1
    assert rig.log == ["warning: a process of the proxy has not answered for 8 s, so another one starts"]


def test_a_suspended_machine_costs_no_worker(rig):
    rig.proxy.step()
    rig.workers[0].is_hung = True
    for seconds in (2, 3600):
        rig.clock.now += seconds
        rig.proxy.step()
    assert rig.workers[0].code is None


def test_a_worker_that_keeps_crashing_starts_ever_more_rarely(rig):
    for _ in range(120):
        rig.proxy.step()
        rig.workers[-1].end(1)
        rig.clock.now += 0.25
    assert [worker.started - 100 for worker in rig.workers] == [0, 0.25, 1, 2.75, 6.5, 14.25, 22.25]


def test_a_start_that_fails_is_logged_once_and_reported_until_a_retry_works(rig):
    rig.proxy.error = ToolError("no address")
    rig.run({150: rig.read_status, 160: setting(rig.proxy, error=None), 162.6: rig.read_status})
    assert rig.readings == [["no address"], []]
    assert rig.log == ["waiting: no address"]
    assert 30 <= rig.proxy.attempts <= 35


def test_a_command_fails_instead_of_waiting_at_its_start(rig):
    impatient = Proxy(rig.proxy.factory, rig.log.append, is_patient=False)
    impatient.error = ToolError("no address")
    with pytest.raises(ToolError):
        impatient.step()
    rig.proxy.error = ShortageError("no files")
    with pytest.raises(ShortageError):
        rig.proxy.step(needs_resources=True)


def test_a_step_that_waits_for_a_lock_is_no_fault_and_follows_at_once(rig):
    rig.proxy.error = NotYet()
    rig.run({101: rig.read_status, 102.01: setting(rig.proxy, error=None)}, until=104)
    assert rig.readings == [[]] and rig.workers[0].started < 102.1


def test_a_rejected_reload_is_logged_once_and_reported_until_a_retry_works(rig):
    reloads = SpecReloads(rig, Runner())
    reloads.error = ToolError("busy")
    rig.run({110: HANG_UP, 111: rig.read_status, 140: setting(reloads, error=None), 146: rig.read_status}, reloads)
    assert [time - 110 for time in reloads.times] == [0, 0.25, 0.75, 1.75, 3.75, 7.75, 15.75, 25.75, 35.75]
    assert rig.readings == [["the last reload failed: busy"], []]
    assert rig.log == ["busy", "reloaded"]


def test_each_sighup_is_answered_at_once(rig):
    reloads = SpecReloads(rig, Runner())
    reloads.error = ToolError("busy")
    rig.run({110: HANG_UP, 150: HANG_UP}, reloads)
    assert 150 in reloads.times and rig.log == ["busy", "busy"]


def test_a_sighup_during_a_reload_causes_another(rig):
    runner = HeldRunner()
    reloads = SpecReloads(rig, runner)
    rig.run({101: HANG_UP, 102: HANG_UP} | dict.fromkeys((103, 104, 105), runner.finish), reloads)
    assert reloads.times == [103, 104]


def test_a_retry_follows_an_edit_once_that_is_over(rig, tmp_path, monkeypatch):
    monkeypatch.setattr(list_files, "QUIET_SECONDS", 0)
    path = tmp_path / "lan.yaml"
    path.touch()
    reloads = SpecReloads(rig, Runner(), [str(path)])
    reloads.error = ToolError("invalid")
    rig.run({110: HANG_UP, 135.5: path.unlink, 136: path.touch}, reloads, until=140)
    assert reloads.times[-2:] == [125.75, 137]


def test_a_spec_from_a_pipe_is_not_retried(rig):
    reloads = SpecReloads(rig, Runner(), ["-"])
    reloads.error = ToolError("empty")
    rig.run({110: HANG_UP, 150: rig.read_status}, reloads)
    assert (reloads.times, rig.log, rig.readings) == ([110], ["empty"], [[]])


def test_a_dismissed_service_stops_at_once_and_cleans_up_when_the_lock_is_free(rig):
    def dismiss():
        rig.supervisor.dismiss("lan")
        assert rig.workers[0].code == 0 and not rig.proxy.is_listening

    rig.proxy.is_locked = True
    rig.run({101: dismiss, 105: setting(rig.proxy, is_locked=False)})
    assert rig.proxy.released_at == pytest.approx(105, abs=0.1)


@pytest.mark.parametrize(("connections", "more", "end"), [(0, {}, 110), (1, {}, 113), (1, {111: TERMINATE}, 111)])
def test_a_drain_ends_with_the_connections_the_timeout_or_a_second_signal(rig, connections, more, end):
    rig.run({101: lambda: rig.workers[0].stats.update(open=connections)} | more, until=110)
    assert rig.proxy.released_at == pytest.approx(end, abs=0.1)
    assert not rig.proxy.is_listening


def test_retired_workers_finish_their_connections_up_to_a_limit(rig):
    for _ in range(MAX_RETIRED + 1):
        rig.proxy.step()
        rig.workers[-1].stats["open"] = 1
        rig.proxy.retire_workers()
    assert [worker.code for worker in rig.workers] == [0, *[None] * MAX_RETIRED]


def test_the_workers_counters_add_up(rig):
    workers = Workers(3, rig.proxy.factory.start, rig.clock, rig.proxy.factory)
    workers.start_missing()
    rig.workers[0].stats = {"open": 2, "broken": 0, "last_failure": "refused"}
    rig.workers[1].stats = {"open": 3, "broken": [], "last_failure": ""}
    rig.workers[2].stats = ["nonsense"]
    assert workers.stats() == {"open": 5, "broken": 0, "last_failure": "refused"}
    assert Stats.parse(b"\xff") == Stats()
