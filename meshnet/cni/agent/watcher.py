"""The node agent (``meshnet cni watch``): keeps the plugin in the pods' network while other programs change it."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from threading import Event

from meshnet.cni.agent.backoff import Backoff
from meshnet.cni.agent.daemon_set import DaemonSetWatch
from meshnet.cni.agent.mounts import MountCheck
from meshnet.cni.agent.plugin_account import PluginAccount
from meshnet.cni.install.agents import Agent
from meshnet.cni.install.installer import DesiredState, Installer
from meshnet.cni.install.manifests import HEARTBEAT_SUFFIX
from meshnet.cni.install.node import credentials_path, injector_notes, installed_config, why_not_ready
from meshnet.cni.install.node_files import Step, Write
from meshnet.cni.install.paths import NodePaths
from meshnet.cni.install.trial import BrokenPluginError
from meshnet.cni.kubernetes import Api, in_cluster_account_dir
from meshnet.cni.plugin.limits import Deadline
from meshnet.core.model.errors import MeshnetError, UsageError, describe_error
from meshnet.core.model.value import replace

POLL_SECONDS = 1.0
"""Polling is cheap: it takes a few stat calls."""

MAX_BACKOFF_SECONDS = 60.0
API_TIMEOUT_SECONDS = 3.0

PROVIDER_RESTART_SECONDS = 5.0
"""How long the copy of a network outlives its original. A provider may delete its file before it writes a new one."""

DELETION_WAIT_SECONDS = 2.0
"""How long a stopping agent waits for its DaemonSet's deletion event, which has usually arrived already."""


@dataclass(frozen=True, slots=True)
class AgentOptions:
    """Options for the agent's tasks besides installing.

    ``daemon_set`` is the agent's DaemonSet, as ``namespace/name``. If set, the plugin gets tokens for the service
    account of the same name, and deleting the DaemonSet uninstalls the plugin. ``taint`` is the key of a taint to
    remove from ``node`` once it is ready. ``ready_file`` is created once this agent has installed its plugin and entry.
    A file beside it is touched at each poll, for the liveness probe.
    """

    daemon_set: str = ""
    taint: str = ""
    node: str = ""
    ready_file: str = ""


class ProbeFiles:
    """The files that the readiness and liveness probes read. Does nothing if ``ready_file`` is empty."""

    def __init__(self, ready_file: str) -> None:
        self._ready_file = ready_file
        if ready_file:
            Path(ready_file).unlink(missing_ok=True)  # left by a killed agent
        self.report_alive()

    def report_alive(self) -> None:
        if self._ready_file:
            Path(self._ready_file + HEARTBEAT_SUFFIX).touch()

    def report_installed(self) -> None:
        if self._ready_file and not Path(self._ready_file).exists():
            Path(self._ready_file).touch()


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
    installer = Installer(replace(desired, is_watched=True), log)
    taint_remover = TaintRemover(options.taint, options.node, desired.paths, log)
    taint_backoff = Backoff()
    agent = Agent(desired.paths.mounted_conf_dir)

    def run_tasks_and_wait(seconds: float) -> bool:
        """Run the periodic tasks, then sleep. Return False if the agent should stop."""
        probe_files.report_alive()
        mounts.require_writable()
        if account:
            account.renew()
        if taint_backoff.is_over():
            taint_remover.remove_if_ready()
            if taint_remover.has_failed:
                taint_backoff.record_failure()
        return not stop.wait(seconds)

    def standby_reason() -> str:
        """Return the reason why this agent must not change files now, or "" if it may."""
        if daemon_set and daemon_set.is_deleted():
            return "the DaemonSet was deleted"
        return "" if agent.try_to_lead() else "standing by: a newer agent has taken over this node"

    Watcher(installer, log, run_tasks_and_wait, standby_reason=standby_reason).run(probe_files.report_installed)
    agent.resign()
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
    """Removes the node's start-up taint once the plugin is ready. Does nothing if ``key`` is empty."""

    def __init__(self, key: str, node: str, paths: NodePaths, log: Callable[[str], None]) -> None:
        self._key = key
        self._node = node
        self._paths = paths
        self._log = log
        self._is_done = not key
        self._last_problem = ""

    @property
    def has_failed(self) -> bool:
        """Whether an attempt has failed, and none has succeeded since."""
        return bool(self._last_problem) and not self._is_done

    def remove_if_ready(self) -> None:
        """Remove the taint if the plugin is ready. A failure is logged, and retried on the next call."""
        if self._is_done or why_not_ready(self._paths):
            return
        try:
            credentials = credentials_path(installed_config(self._paths), self._paths.root)
            with Deadline("removing the taint", API_TIMEOUT_SECONDS):
                removed = Api(credentials).remove_taint(self._node, self._key)
            if removed:
                self._log(f"removed taint {self._key} from node {self._node}")
            self._is_done = True
        except MeshnetError as error:  # the API request failed, or the plugin has just been uninstalled
            if error.message != self._last_problem:
                self._log(f"cannot remove taint {self._key}, will retry: {error.message}")
            self._last_problem = error.message


class Watcher:
    """Polls the node's CNI files and reinstalls the plugin when they change.

    It backs off if another program keeps rewriting the configuration. Otherwise the two would overwrite each other
    constantly, and only some new pods would get the plugin.

    ``wait`` sleeps for the given number of seconds and returns False to stop. ``standby_reason`` returns why this
    process must not change files now, or "" if it may.
    """

    def __init__(
        self,
        installer: Installer,
        log: Callable[[str], None],
        wait: Callable[[float], bool],
        clock: Callable[[], float] = time.monotonic,
        standby_reason: Callable[[], str] = lambda: "",
    ) -> None:
        self._installer = installer
        self._log = log
        self._wait = wait
        self._clock = clock
        self._standby_reason = standby_reason
        self._last_fingerprint: tuple[object, ...] | None = None
        self._last_problem = ""
        self._backoff = 0.0
        self._last_write: float | None = None
        self._written_texts: dict[str, str] = {}
        self._network_lost_at: float | None = None

    def run(self, on_installed: Callable[[], None] = lambda: None) -> None:
        """Poll until ``wait`` returns False."""
        while True:
            if self.poll():
                on_installed()
            if not self._wait(POLL_SECONDS):
                return

    def poll(self) -> bool:
        """Reinstall the plugin if its files have changed. Return True if it is installed, or False to retry later."""
        now = self._clock()
        try:
            reason = self._standby_reason()
        except OSError as error:
            reason = f"waiting: {describe_error(error)}"
        if reason:
            self._log_once(reason)
            return False
        fingerprint = self._installer.fingerprint()
        if fingerprint == self._last_fingerprint and not self._last_problem:
            return True
        if self._last_write is not None and now < self._last_write + self._backoff:
            return False
        if self._awaits_provider(now):
            return False
        try:
            plan = self._installer.install(allow_partial=True)
        except MeshnetError as error:
            self._log_once("; ".join([f"waiting: {describe_error(error)}", *error.hint.splitlines()]))
            self._last_fingerprint = fingerprint
            if isinstance(error, BrokenPluginError):  # each attempt copies the whole plugin
                self._last_write = now
                self._backoff = MAX_BACKOFF_SECONDS
            return False
        self._last_problem = ""
        wrote_config = bool(plan.entry_steps)
        if not all(map(self._follows_own_write, plan.entry_steps)):
            self._record_write(now)
            for notice in plan.notices:
                self._log(notice)
        self._written_texts |= {step.path: step.after for step in plan.entry_steps if isinstance(step, Write)}
        # After a write, clear the fingerprint to force a full check at the next poll. Another program may already
        # have changed the files again.
        self._last_fingerprint = None if wrote_config else fingerprint
        return True

    def _awaits_provider(self, now: float) -> bool:
        """Return whether the network's file has vanished so recently that its provider may just be restarting."""
        if not self._installer.has_lost_network():
            self._network_lost_at = None
            return False
        if self._network_lost_at is None:
            self._network_lost_at = now
        return now < self._network_lost_at + PROVIDER_RESTART_SECONDS

    def _follows_own_write(self, step: Step) -> bool:
        """Return whether a step updates a file that no other program has touched, which is no reason to back off."""
        return isinstance(step, Write) and step.before == self._written_texts.get(step.path)

    def _record_write(self, now: float) -> None:
        """Record a write to the configuration. Double the backoff if the last write was recent, otherwise reset it."""
        if self._last_write is not None:
            recent_seconds = 4 * max(self._backoff, POLL_SECONDS)
            if now - self._last_write < recent_seconds:
                self._backoff = min(max(2 * self._backoff, POLL_SECONDS), MAX_BACKOFF_SECONDS)
                self._log(f"another program keeps rewriting the CNI configuration; next check in {self._backoff:g} s")
            else:
                self._backoff = 0.0
        self._last_write = now

    def _log_once(self, problem: str) -> None:
        """Log a problem unless it repeats the previous one."""
        if problem != self._last_problem:
            self._log(problem)
        self._last_problem = problem
