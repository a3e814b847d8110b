"""The work of the systemd unit for one spec: apply it before the selected services start, and keep it applied."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from meshnet.core.kernel import systemd
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace, open_namespace
from meshnet.core.model.errors import BusyError, ToolError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import confirm
from meshnet.host.backlog import RELOAD_FAILED, Backlog, BacklogFile, Unmet
from meshnet.host.change_results import Changes
from meshnet.host.reapply import Apply
from meshnet.host.user_files import as_spec
from meshnet.service.kernel_refusals import KernelRefusals
from meshnet.service.outdated import OnLocked, apply_latest
from meshnet.service.reloads import Reloads
from meshnet.service.spec_set import apply_set
from meshnet.service.supervisor.events import EventHub, open_log
from meshnet.service.supervisor.services import Supervisor
from meshnet.service.supervisor.stored_proxies import StoredProxies
from meshnet.service.watch.forked_job import Failed, ForkRunner
from meshnet.service.watch.log import Log, failed_reload, warn_to
from meshnet.service.watch.loop import Watcher

MAX_ATTEMPTS = 20

Change = Callable[[AnySpec, OnLocked], None]


def selected_units(spec: AnySpec) -> list[str]:
    return list(dict.fromkeys(filter(None, map(systemd.cgroup_unit, spec.cgroup_paths))))


def apply_with_cgroups(
    spec: AnySpec, backend: BackendOption, apply: Apply, on_locked: OnLocked = lambda: None
) -> Changes:
    """Create the spec's cgroups and apply it, even while a change is unconfirmed, because a service may be waiting."""
    paths = spec.cgroup_paths
    units = selected_units(spec)
    systemd.require_matching_slices(paths)
    for _ in range(MAX_ATTEMPTS):
        ids = systemd.create_cgroups(paths)
        try:
            with Session(CURRENT_NAMESPACE, backend) as session:
                on_locked()
                changes = apply_set(session, [spec], apply)
        except ToolError:
            if ids == systemd.create_cgroups(paths):
                raise
            continue
        if len(units) > 1:  # a restart of another service may have joined this run instead of causing a new one
            systemd.await_stops(units)
        if ids == systemd.create_cgroups(paths):
            return changes
    raise ToolError("the selected cgroups keep being deleted", hint="put the services in one slice")


def keep_applied(name: str, path: str, change: Change, apply: Apply, log: Log, log_path: str | None = None) -> None:
    """Watch the namespace and run one spec's proxies until a signal arrives. SIGHUP passes its file to ``change``."""
    with open_namespace() as namespace, Supervisor(warn_to(log), EventHub(open_log(log_path))) as supervisor:
        supervisor.report_in(namespace)
        proxies = StoredProxies(supervisor, namespace, lambda entry: entry.name == name, log)
        # The lock tells a reload that a proxy will run, if the spec needs one by then.
        with contextlib.suppress(BusyError, OSError):
            proxies.hold(name)
        watcher = Watcher(namespace, log, None, apply, waits=True)
        spec_file = _SpecFile(namespace, name, path, change, log)
        with KernelRefusals(namespace, supervisor.events, [name]) as refusals:
            if supervisor.events.reads_refusals:
                spec_file.reload()  # another unit may be the watcher, and wouldn't notice the new reader
            supervisor.run([spec_file, watcher, proxies, refusals], systemd.notify_ready)


class _SpecFile(Reloads[None]):
    """Applies the unit's file again on SIGHUP, and retries a ``systemctl reload`` that failed in another process."""

    def __init__(self, namespace: Namespace, name: str, path: str, change: Change, log: Log) -> None:
        super().__init__([name], [path], ForkRunner())
        self._namespace = namespace
        self._path = path
        self._change = change
        self._log = log
        self._file = BacklogFile(namespace, Path(path))
        self._backlog = Backlog()

    def start(self) -> None:
        self._file.write(self._backlog)
        self.step()
        self._runner.finish()

    def step(self) -> None:
        backlog = self._file.read()
        if backlog != self._backlog:
            self._adopt(backlog)
        super().step()
        self._backlog = Backlog(tuple(super().unmet()))
        self._file.write(self._backlog)

    def unmet(self) -> list[Unmet]:
        """Return nothing, because ``status`` reads the spec's own backlog, which a successful reload clears at once."""
        return []

    def close(self) -> None:
        super().close()
        self._file.close()

    def attempt(self) -> None:
        if self._goal.is_retry:  # a rollback would undo the change, and nothing would be owed any more
            confirm.require_none(self._namespace)
        apply_latest(lambda: self._paths, self._read_and_apply)

    def _read_and_apply(self, on_locked: OnLocked) -> None:
        self._change(as_spec(self._path), on_locked)

    def _adopt(self, backlog: Backlog) -> None:
        """Take over the result of a reload by another process. It doesn't answer a SIGHUP that is still waiting."""
        if backlog.unmet:
            self.reload()
            self._goal.fail(self._goal.wanted, backlog.unmet[0].problem.removeprefix(RELOAD_FAILED))
        elif self._goal.is_retry:
            self._goal.succeed(self._goal.wanted)

    def log_failure(self, failure: Failed, /) -> None:
        self._log(failed_reload(failure))
