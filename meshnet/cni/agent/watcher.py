"""The node agent (``meshnet cni watch``): keeps the plugin in the pods' network while other programs change it.

One thread waits for changes of the node's files. The main thread does what may take seconds: it renews the token, tries
the plugin, and removes the taint.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Event

from meshnet.cni.agent.backoff import Backoff
from meshnet.cni.agent.daemon_set import DaemonSetWatch
from meshnet.cni.agent.file_events import FileEvents
from meshnet.cni.agent.health import PluginHealth
from meshnet.cni.agent.health import ProbeFiles as ProbeFiles
from meshnet.cni.agent.mounts import MountCheck
from meshnet.cni.agent.plugin_account import PluginAccount
from meshnet.cni.install.agents import Agent
from meshnet.cni.install.installer import DesiredState, Installer
from meshnet.cni.install.node import credentials_path, injector_notes, installed_config
from meshnet.cni.install.paths import NodePaths
from meshnet.cni.install.readiness import describe_contest
from meshnet.cni.install.trial import BrokenPluginError
from meshnet.cni.kubernetes import Api, in_cluster_account_dir
from meshnet.cni.plugin.limits import Deadline
from meshnet.core.model.errors import MeshnetError, UsageError, describe_error
from meshnet.core.model.value import replace

POLL_SECONDS = 1.0
"""The time between two looks at a node that isn't ready."""

IDLE_SECONDS = 15.0
"""The same for a ready node. Only changes that cause no event, such as a new runtime, wait for that."""

RETRY_SECONDS = 5.0
MAX_BACKOFF_SECONDS = 60.0
API_TIMEOUT_SECONDS = 3.0

STALL_SECONDS = 120.0
"""A longer time without a poll means that the thread for the files hangs."""

UNDO_SECONDS = 0.25
"""A program that removes the entry sooner has reacted to it. A provider that merely restarts doesn't."""

SETTLE_SECONDS = 2.0
"""An entry that has lasted this long isn't contested."""

MAX_UNDONE_WRITES = 30
CONTESTED_SECONDS = 10.0
"""The time between two writes while another program undoes each."""

DELETION_WAIT_SECONDS = 2.0
"""How long a stopping agent waits for its DaemonSet's deletion event, which has usually arrived already."""


@dataclass(frozen=True, slots=True)
class AgentOptions:
    """Options for the agent's tasks besides installing.

    ``daemon_set`` is the agent's DaemonSet, as ``namespace/name``. If set, the plugin gets tokens for the service
    account of the same name, and deleting the DaemonSet uninstalls the plugin. ``taint`` is the key of a taint to
    remove from ``node`` once it is ready. ``ready_file`` is created once this agent has installed its plugin and entry.
    Two files beside it are for the probes.
    """

    daemon_set: str = ""
    taint: str = ""
    node: str = ""
    ready_file: str = ""


def watch(desired: DesiredState, options: AgentOptions, log: Callable[[str], None], stop: Event) -> None:
    """Keep the plugin installed until ``stop`` is set, then uninstall it if the agent's DaemonSet was deleted.

    Raises UsageError if ``options.daemon_set`` is malformed or used outside a pod, and ToolError if the agent needs
    new mounts.
    """
    probe_files = ProbeFiles(options.ready_file)
    mounts = MountCheck(desired.paths)
    account = None
    daemon_set = None
    if options.daemon_set:
        api, namespace, name = _resolve_daemon_set(options.daemon_set)
        account = PluginAccount(api, namespace, name, log)
        daemon_set = DaemonSetWatch(api, namespace, name, log)
        account.renew()
        desired = replace(desired, service_account_dir=account.directory)
        daemon_set.start()
        for note in injector_notes(desired.entry.get("interception") or {}):
            log(note)
    installer = Installer(desired, log)
    health = PluginHealth(desired.paths, log)
    taint_remover = TaintRemover(options.taint, options.node, desired.paths, log)
    agent = Agent(desired.paths.mounted_conf_dir)
    events = FileEvents(desired.paths, installer.input_files, log)

    def standby_reason() -> str:
        """Return the reason why this agent must not change files now, or "" if it may."""
        if daemon_set and daemon_set.is_deleted():
            return "the DaemonSet was deleted"
        return "" if agent.try_to_lead() else "standing by: a newer agent has taken over this node"

    watcher = Watcher(installer, log, events.wait, standby_reason=standby_reason, on_contest=agent.mark_contest)

    def run_tasks() -> float:
        """Run the periodic tasks, and return the seconds until they are due again."""
        if not watcher.is_stalled():
            probe_files.report_alive()
        mounts.require_writable()
        if account:
            account.renew()
        needs_readiness = bool(options.ready_file) or not taint_remover.is_done
        is_ready = needs_readiness and watcher.is_installed and health.is_working()
        probe_files.report_ready(is_ready)
        if is_ready:
            taint_remover.remove()
        return IDLE_SECONDS if is_ready and taint_remover.is_done else POLL_SECONDS

    with ThreadPoolExecutor(max_workers=1) as pool:
        watching = pool.submit(watcher.run, probe_files.report_installed)
        try:
            while not watching.done() and not stop.wait(run_tasks()):
                pass
        finally:
            events.stop()
    events.close()
    agent.resign()
    watching.result()
    if daemon_set and daemon_set.is_deleted(DELETION_WAIT_SECONDS):
        for notice in installer.uninstall().notices:
            log(notice)


def _resolve_daemon_set(full_name: str) -> tuple[Api, str, str]:
    """Return (in-cluster API client, namespace, name) for the value of --daemon-set.

    Raises UsageError if the value is malformed or this process has no service account.
    """
    namespace, _, name = full_name.partition("/")
    if not namespace or not name:
        raise UsageError(
            f"invalid --daemon-set {full_name}", hint="use NAMESPACE/NAME, such as kube-system/meshnet-cni"
        )
    service_account_dir = in_cluster_account_dir()
    if not service_account_dir:
        raise UsageError("--daemon-set works only in a pod that has a service account")
    return Api(service_account_dir), namespace, name


class TaintRemover:
    """Removes the node's start-up taint. Does nothing if ``key`` is empty."""

    def __init__(self, key: str, node: str, paths: NodePaths, log: Callable[[str], None]) -> None:
        self._key = key
        self._node = node
        self._paths = paths
        self._log = log
        self._backoff = Backoff()
        self._last_problem = ""
        self.is_done = not key

    def remove(self) -> None:
        """Remove the taint. A failure is logged, and a later call retries after a delay."""
        if self.is_done or not self._backoff.is_over():
            return
        try:
            credentials = credentials_path(installed_config(self._paths), self._paths.root)
            with Deadline("removing the taint", API_TIMEOUT_SECONDS):
                removed = Api(credentials).remove_taint(self._node, self._key)
            if removed:
                self._log(f"removed taint {self._key} from node {self._node}")
            self.is_done = True
        except MeshnetError as error:  # the API request failed, or the plugin has just been uninstalled
            if error.message != self._last_problem:
                self._log(f"cannot remove taint {self._key}, will retry: {error.message}")
            self._last_problem = error.message
            self._backoff.record_failure()


class Watcher:
    """Reinstalls the plugin as soon as the node's CNI files change.

    It slows down only if another program undoes each of its writes at once, and then calls ``on_contest`` with true.
    Otherwise the two would keep a core busy.

    ``wait`` sleeps until a file changes, for at most the given number of seconds, and returns False to stop.
    ``standby_reason`` returns why this process must not change files now, or "" if it may.
    """

    def __init__(
        self,
        installer: Installer,
        log: Callable[[str], None],
        wait: Callable[[float], bool],
        clock: Callable[[], float] = time.monotonic,
        standby_reason: Callable[[], str] = lambda: "",
        on_contest: Callable[[bool], None] = lambda _: None,
    ) -> None:
        self._installer = installer
        self._log = log
        self._wait = wait
        self._clock = clock
        self._standby_reason = standby_reason
        self._on_contest = on_contest
        self._last_fingerprint: tuple[object, ...] | None = None
        self._last_problem = ""
        self._last_notices: tuple[str, ...] = ()
        self._last_poll = clock()
        self._retry_at = 0.0
        self._paused_until = 0.0
        self._written_at: float | None = None
        """When the entry was written, until it has been undone or has settled."""
        self._undone_writes = 0
        self.is_installed = False

    @property
    def is_contested(self) -> bool:
        return self._undone_writes >= MAX_UNDONE_WRITES

    def is_stalled(self) -> bool:
        return self._clock() - self._last_poll > STALL_SECONDS

    def run(self, on_installed: Callable[[], None] = lambda: None) -> None:
        """Poll at each event, until ``wait`` returns False."""
        while True:
            is_installed = self.poll()
            if is_installed:
                on_installed()
            self.is_installed = is_installed and not self.is_contested
            is_idle = self.is_installed and self._written_at is None
            if not self._wait(IDLE_SECONDS if is_idle else POLL_SECONDS):
                return

    def poll(self) -> bool:
        """Reinstall the plugin if its files have changed. Return True if it is installed, or False to retry later."""
        self._last_poll = self._clock()
        try:
            return self._poll()
        except OSError as error:
            self._log_once(f"waiting: {describe_error(error)}")
            return False

    def _poll(self) -> bool:
        if reason := self._standby_reason():
            self._log_once(reason)
            self._last_fingerprint = None
            return False
        self._follow_last_write()
        if self._clock() < self._paused_until:
            return False
        fingerprint = self._installer.fingerprint()
        is_retry_due = bool(self._last_problem) and self._clock() >= self._retry_at
        if fingerprint == self._last_fingerprint and not is_retry_due:
            return not self._last_problem
        # This is the state before the install, so the next poll notices whatever has changed since.
        self._last_fingerprint = fingerprint
        return self._install()

    def _install(self) -> bool:
        earlier_writes = self._installer.entry_writes
        try:
            notices = self._installer.install(allow_partial=True).notices
        except MeshnetError as error:
            self._record_failure(error)
            return False
        finally:
            if self._installer.entry_writes > earlier_writes:
                self._written_at = self._clock()
                self._last_fingerprint = None
        if self._written_at is None:
            self._end_contest()
        if not self.is_contested:
            self._last_problem = ""
        for notice in notices:
            if notice not in self._last_notices:
                self._log(notice)
        self._last_notices = notices
        return True

    def _record_failure(self, error: MeshnetError) -> None:
        self._log_once("; ".join([f"waiting: {describe_error(error)}", *error.hint.splitlines()]))
        self._retry_at = self._clock() + RETRY_SECONDS
        if isinstance(error, BrokenPluginError):  # each attempt copies the whole plugin
            self._paused_until = self._clock() + MAX_BACKOFF_SECONDS

    def _follow_last_write(self) -> None:
        """Count the writes that another program undoes at once, and pause after too many."""
        if self._written_at is None:
            return
        age = self._clock() - self._written_at
        plan = self._installer.plan_without_binary()
        if not (plan.entry_steps or plan.upkeep_steps):
            if age >= SETTLE_SECONDS:
                self._written_at = None
                self._end_contest()
            return
        self._written_at = None
        if age < UNDO_SECONDS:
            self._undone_writes += 1
        if self.is_contested:
            self._on_contest(True)
            self._log_once(f"waiting: {describe_contest(self._installer.paths)}")
            self._paused_until = self._clock() + CONTESTED_SECONDS

    def _end_contest(self) -> None:
        if self.is_contested:
            self._on_contest(False)
        self._undone_writes = 0

    def _log_once(self, problem: str) -> None:
        """Log a problem unless it repeats the previous one."""
        if problem != self._last_problem:
            self._log(problem)
        self._last_problem = problem
