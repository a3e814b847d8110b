"""Installs and uninstalls the plugin on a node.

An installation has two parts: the plugin's entry in a CNI network configuration, and the support files (the plugin
binary and a kubeconfig). Support files are installed first and removed last, because no container can start while the
entry refers to a missing file.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshnet.cni.install import multus, removal
from meshnet.cni.install.agents import is_agent_running
from meshnet.cni.install.conflist import PLUGIN_TYPE, names_plugin
from meshnet.cni.install.folder_readers import runtime_fingerprint
from meshnet.cni.install.network_files import BACKUP_SUFFIX as BACKUP_SUFFIX
from meshnet.cni.install.network_files import NetworkFiles, folder_entries
from meshnet.cni.install.networks import CONFIG_EXTENSIONS, Network
from meshnet.cni.install.node_files import (
    BINARY_NAME,
    CopyPlugin,
    Remove,
    Step,
    Write,
    directory_digest,
    execute_step,
    file_fingerprint,
    format_diff,
    lock_directory,
    read_text,
    tree_fingerprint,
    version_in_use,
)
from meshnet.cni.install.paths import NodePaths
from meshnet.cni.install.placement import Placement, find_placement, runtime_directories
from meshnet.cni.install.plugin_kubeconfig import KUBECONFIG as KUBECONFIG
from meshnet.cni.install.plugin_kubeconfig import build_kubeconfig
from meshnet.cni.install.reload import may_have_cached_entry, reload_folders
from meshnet.cni.install.trial import require_working_plugin
from meshnet.cni.plugin.config import ANNOTATIONS_CAPABILITY
from meshnet.core.model.errors import InvalidValue, MeshnetError, NotReady, PermissionMissing, ToolError
from meshnet.core.model.value import replace

RUNTIME_RELOAD_SECONDS = 5.0
"""How long a runtime may keep using its cached configuration after the entry is removed."""


@dataclass(frozen=True, slots=True)
class DesiredState:
    """Desired state of the plugin on a node.

    ``entry``: the plugin's configuration, without ``type`` and the kubeconfig path.
    ``build_dir``: the directory with the plugin's files, or "" if the binary is already on the node.
    ``service_account_dir``: the directory with the token, or "" if the plugin does not use the Kubernetes API.
    ``former_paths``: other places from which ``uninstall`` removes the plugin.
    """

    paths: NodePaths
    entry: dict[str, Any]
    build_dir: str = ""
    service_account_dir: str = ""
    former_paths: tuple[NodePaths, ...] = ()

    def __post_init__(self) -> None:
        if self.build_dir and not os.path.isfile(f"{self.build_dir}/{BINARY_NAME}"):
            raise InvalidValue(
                f"{BINARY_NAME} not found in {self.build_dir}",
                "build it with `make cni-binary`, then install it with --packed dist/meshnet-cni",
            )


@dataclass(frozen=True, slots=True)
class StepPreview:
    """A step as displayed to the user. ``diff`` is its unified diff, if any."""

    path: str
    description: str
    diff: str

    def __str__(self) -> str:
        return f"would {self.description}\n{self.diff}".rstrip("\n")


@dataclass(frozen=True, slots=True)
class InstallPlan:
    """The steps that install or uninstall the plugin.

    ``entry_steps`` edit network configurations. ``support_steps`` change the binary and the kubeconfig. ``blocker``, if
    set, is the reason why the plan cannot be completed yet. An agent then executes only ``upkeep_steps``.
    """

    support_steps: tuple[Step, ...] = ()
    entry_steps: tuple[Step, ...] = ()
    blocker: NotReady | None = None
    notices: tuple[str, ...] = ()
    upkeep_steps: tuple[Step, ...] = ()

    @property
    def changed(self) -> bool:
        return bool(self.support_steps or self.entry_steps)

    @property
    def steps(self) -> tuple[StepPreview, ...]:
        """A preview of each step that would be executed."""
        if self.blocker and not self.entry_steps:
            return ()  # a blocked plan leaves the support files unchanged
        steps = (*self.support_steps, *self.entry_steps)
        return tuple(StepPreview(step.path, step.description, format_diff(step)) for step in steps)


class Installer:
    """Brings a node to the desired state, and passes a description of each completed step to ``log``."""

    def __init__(self, desired: DesiredState, log: Callable[[str], None]) -> None:
        self._desired = desired
        self._log = log
        self._paths = desired.paths
        self._conf_dir = desired.paths.mounted_conf_dir
        self._mounted_bin_dir = desired.paths.mounted_bin_dir
        self.entry_writes = 0
        """How often ``install`` has written the entry."""
        self._needs_reload = True  # an earlier process may have been killed between its write and the reload
        self._current_binary: object = None
        """The fingerprints of the build and the installed plugin when they last had the same digest."""
        self._working_binary: object = None
        """That of the plugin when it last started. Either check is too slow to repeat while pods miss the entry."""
        self._launcher_in_use: object = None

    @property
    def paths(self) -> NodePaths:
        return self._paths

    def install_with_retry(self, seconds: float) -> InstallPlan:
        """Call ``install``, retrying for up to ``seconds`` while it raises NotReady."""
        deadline = time.monotonic() + seconds
        last_reason = ""
        while True:
            try:
                return self.install()
            except NotReady as error:
                if time.monotonic() >= deadline:
                    raise
                if str(error) != last_reason:
                    last_reason = str(error)
                    self._log(f"waiting: {last_reason}")
                time.sleep(0.5)

    def install(self, *, allow_partial: bool = False) -> InstallPlan:
        """Install the plugin and return the executed plan.

        Raises NotReady if the plugin's entry cannot be added yet, for example because the node has no network. By
        default, nothing is changed in that case. With ``allow_partial``, the support files are still installed, and
        what is installed already is kept up to date. A lost entry is then restored first, and the plugin's files are
        compared in the next call.

        Raises ToolError or PermissionMissing if a file cannot be changed, and ToolError if the plugin doesn't start.
        """
        try:
            if self._paths.multus:  # Multus doesn't create its directory
                os.makedirs(self._conf_dir, exist_ok=True)
            with lock_directory(self._conf_dir):
                plan = self.plan_without_binary()
                if allow_partial and plan.entry_steps and plan.blocker is None and self._is_known_binary():
                    self._apply(plan.support_steps, plan.entry_steps)
                    return plan
                plan = self._add_binary_steps(plan)
                if plan.blocker is None:
                    self._install(plan.support_steps, plan.entry_steps)
                    self._launcher_in_use = self._launcher_fingerprint()
                    return plan
                if allow_partial:
                    self._install(plan.support_steps, plan.upkeep_steps)
                raise plan.blocker
        except OSError as error:
            raise _convert_os_error(error) from error

    def uninstall(self) -> InstallPlan:
        """Remove the plugin's entries and then its support files, and return the executed plan.

        Raises NotReady if an agent (``meshnet cni watch``) is running or an entry cannot be removed. Raises BusyError,
        ToolError or PermissionMissing if a file cannot be changed.
        """
        try:
            with lock_directory(self._conf_dir):
                plan = self.plan_removal()
                # An earlier run may have been killed before the runtime had learnt of the removal.
                needs_reload = bool(plan.entry_steps) or any(map(may_have_cached_entry, self._conf_dirs_to_clean()))
                if needs_reload:
                    self._remove_entries(plan.entry_steps)
                if plan.blocker is not None:
                    raise plan.blocker
            if needs_reload:
                self._log(f"waiting {RUNTIME_RELOAD_SECONDS:g} s for containers that are still starting")
                time.sleep(RUNTIME_RELOAD_SECONDS)
            with lock_directory(self._conf_dir):
                remaining = self.plan_removal()
                if remaining.entry_steps or remaining.blocker is not None:
                    raise remaining.blocker or NotReady(
                        f"cannot finish uninstalling: another process has just reinstalled {PLUGIN_TYPE}",
                        "stop the other installer and try again",
                    )
                self._execute(remaining.support_steps)
                return replace(plan, support_steps=remaining.support_steps, notices=remaining.notices)
        except OSError as error:
            raise _convert_os_error(error) from error

    def plan(self) -> InstallPlan:
        """Return the plan for ``install`` without changing anything. Raises OSError if a file is unreadable."""
        return self._add_binary_steps(self.plan_without_binary())

    def plan_without_binary(self) -> InstallPlan:
        """Like ``plan``, but don't compare the plugin's files, which takes most of the time."""
        support_steps: tuple[Step, ...] = ()
        try:
            support_steps = self._kubeconfig_steps()
            if self._paths.multus:
                entry_steps = multus.config_steps(self._conf_dir, self._build_entry())
                return InstallPlan(support_steps, entry_steps, blocker=self._absent_binary_error())
            plan = self._plan_entry(find_placement(self._paths))
        except NotReady as error:
            return InstallPlan(support_steps, blocker=error, upkeep_steps=self._copy_steps())
        if absent_binary := self._absent_binary_error():
            plan = replace(plan, blocker=absent_binary, upkeep_steps=self._copy_steps())
        return replace(plan, support_steps=support_steps)

    def plan_removal(self) -> InstallPlan:
        """Return the plan for ``uninstall`` without changing anything. Raises OSError if a file is unreadable."""
        places = (self._paths, *self._desired.former_paths)
        conf_dirs = [paths.conf_dir for paths in places]
        mounted_conf_dirs = self._conf_dirs_to_clean()
        if any(map(is_agent_running, mounted_conf_dirs)):
            return InstallPlan(
                blocker=NotReady(
                    "`meshnet cni watch` is running on this node and would install the plugin again",
                    "stop it first; in a cluster, delete its DaemonSet",
                )
            )
        entry_steps: list[Step] = []
        support_files: list[str] = []
        blocker = None
        for directory in mounted_conf_dirs:
            files = NetworkFiles(directory)
            blocker = files.remove_entries() or blocker
            entry_steps += files.steps()
            for path in removal.unfinished_folder_files(directory):
                entry_steps.append(Remove(path, f"remove {path}", in_folder=True))
            support_files += removal.own_files(directory)
        bin_dirs = removal.distinct_directories(self._paths.root, [paths.bin_dir for paths in places])
        binaries = [path for directory in bin_dirs for path in removal.binary_files(directory)]
        notices: tuple[str, ...] = ()
        if binaries and (reason := removal.why_binary_is_needed(self._paths, conf_dirs)):
            notices = (f"{os.path.dirname(binaries[0])}/{BINARY_NAME} was kept because {reason}",)
        else:
            support_files += binaries
        support_steps = () if blocker else tuple(Remove(path, f"remove {path}") for path in support_files)
        return InstallPlan(support_steps, tuple(entry_steps), blocker, notices)

    def fingerprint(self) -> tuple[object, ...]:
        """Return a value that changes whenever a network, a binary, the runtime or the credentials do."""
        # CRI-O starts to use a network as soon as its binaries arrive.
        bin_dirs, conf_dirs = runtime_directories(self._paths)
        paths = [*self.input_files(), *(self._paths.root + directory for directory in bin_dirs)]
        return (*conf_dirs, runtime_fingerprint(self._paths), *((path, file_fingerprint(path)) for path in paths))

    def input_files(self) -> list[str]:
        """Return the paths of the networks, the credentials and the plugin."""
        paths = [
            f"{parent}/{name}"
            for parent, _, names in os.walk(self._conf_dir)
            for name in names
            if name.endswith(CONFIG_EXTENSIONS)
        ]
        if account_dir := self._desired.service_account_dir:
            paths += [f"{account_dir}/token", f"{account_dir}/ca.crt", f"{self._conf_dir}/{KUBECONFIG}"]
        return sorted([*paths, f"{self._mounted_bin_dir}/{BINARY_NAME}"])

    def _install(self, support_steps: tuple[Step, ...], entry_steps: tuple[Step, ...]) -> None:
        """Execute the steps. No entry is written before the plugin has started once."""
        is_copied = any(isinstance(step, CopyPlugin) for step in support_steps)  # that step starts it
        adds_entry = _adds_entry(entry_steps)
        if adds_entry and not is_copied and self._binary_fingerprint() != self._working_binary:
            self._check_plugin(f"{self._mounted_bin_dir}/{BINARY_NAME}")
        self._apply(support_steps, entry_steps)
        if adds_entry or is_copied:
            self._working_binary = self._binary_fingerprint()

    def _apply(self, support_steps: tuple[Step, ...], entry_steps: tuple[Step, ...]) -> None:
        self._needs_reload |= bool(entry_steps)
        try:
            self._execute((*support_steps, *entry_steps))
        finally:
            if self._needs_reload:
                reload_folders(self._conf_dir)
                self._needs_reload = False
        self.entry_writes += _adds_entry(entry_steps)

    def _remove_entries(self, steps: tuple[Step, ...]) -> None:
        for directory in self._conf_dirs_to_clean():
            reload_folders(directory)  # this notes that a folder has the entry, even one that was saved by hand
        self._execute(steps)
        for directory in self._conf_dirs_to_clean():
            reload_folders(directory)

    def _conf_dirs_to_clean(self) -> list[str]:
        places = (self._paths, *self._desired.former_paths)
        return removal.distinct_directories(self._paths.root, [paths.conf_dir for paths in places])

    def _execute(self, steps: tuple[Step, ...]) -> None:
        for step in steps:
            if isinstance(step, Write) and step.target != step.path:
                self._require_writable_target(step)
        for step in steps:
            execute_step(step, self._check_plugin)
            self._log(step.description)

    def _require_writable_target(self, step: Write) -> None:
        """Raise NotReady if a link leads out of the node's root, or to a directory that is read-only here."""
        directory = Path(step.target).parent
        is_on_node = directory.is_relative_to(os.path.realpath(self._paths.root or "/"))
        if not (is_on_node and os.access(directory, os.W_OK)):
            raise NotReady(
                f"{step.path} is a link to {step.target}, which can't be changed from here",
                "replace the link with a copy of that file",
            )

    def _check_plugin(self, path: str) -> None:
        require_working_plugin(path, self._paths.root)

    def _is_known_binary(self) -> bool:
        """Return whether the plugin is the one that pods already got, and could be copied again if it were damaged."""
        return bool(self._desired.build_dir) and self._launcher_fingerprint() == self._launcher_in_use

    def _add_binary_steps(self, plan: InstallPlan) -> InstallPlan:
        return replace(plan, support_steps=(*self._binary_steps(), *plan.support_steps))

    def _binary_steps(self) -> tuple[Step, ...]:
        """Return the step that copies the plugin binary, or () if no copy is needed."""
        build_dir = self._desired.build_dir
        if not build_dir:
            return ()
        fingerprint = (tree_fingerprint(build_dir), self._binary_fingerprint())
        if fingerprint == self._current_binary:
            return ()
        digest = directory_digest(build_dir)
        installed_dir = version_in_use(self._mounted_bin_dir)
        # Compare the contents, because a power cut can leave the installed files empty.
        if installed_dir and directory_digest(f"{self._mounted_bin_dir}/{installed_dir}") == digest:
            self._current_binary = fingerprint
            return ()
        return (
            CopyPlugin(build_dir, self._mounted_bin_dir, f"copy {BINARY_NAME} {digest} to {self._mounted_bin_dir}"),
        )

    def _binary_fingerprint(self) -> object:
        """Return a value that changes along with any file of the installed plugin."""
        installed_dir = version_in_use(self._mounted_bin_dir)
        files = tree_fingerprint(f"{self._mounted_bin_dir}/{installed_dir}") if installed_dir else None
        return self._launcher_fingerprint(), files

    def _launcher_fingerprint(self) -> object:
        return file_fingerprint(f"{self._mounted_bin_dir}/{BINARY_NAME}")

    def _kubeconfig_steps(self) -> tuple[Step, ...]:
        """Return the step that writes the kubeconfig, or () if it is up to date or not needed.

        The token is embedded, because the plugin runs on the node and cannot read the agent pod's files.
        """
        if not self._desired.service_account_dir:
            return ()
        path = f"{self._conf_dir}/{KUBECONFIG}"
        text = build_kubeconfig(self._desired.service_account_dir)
        before = read_text(path) if os.path.lexists(path) else ""
        if text == before:
            return ()
        return (Write(path, text, f"write {path} with the service account's token", before, secret=True),)

    def _plan_entry(self, placement: Placement) -> InstallPlan:
        """Return the plan that brings the plugin's entry up to date."""
        entry = self._build_entry()
        files = NetworkFiles(self._conf_dir, placement.folder_readers)
        conflict = files.find_conflict(placement.network)
        # Another mesh keeps the plugin out of a network. Its arrival doesn't take the plugin from our pods.
        if conflict and not self._is_installed(files, placement.network):
            raise conflict
        files.refresh_copies()
        files.restore_renamed_files()
        copied_file = files.add_entry(placement.network, entry, can_add_file=placement.can_add_file)
        for network in placement.skipped:  # the runtime may return to one of these
            with contextlib.suppress(NotReady):
                if files.find_entry(network) and not network.unsuitable_reason:
                    files.add_entry(network, entry, can_add_file=placement.can_add_file)
        files.remove_former_entries(placement.network)
        notices = (*placement.notices, *_network_notices(placement.network, copied_file))
        if conflict:
            return InstallPlan(blocker=conflict, notices=notices, upkeep_steps=files.steps())
        return InstallPlan(entry_steps=files.steps(), notices=notices)

    def _is_installed(self, files: NetworkFiles, network: Network) -> bool:
        # The other installer may have put a network of its own in front, or converted Multus's file to a list.
        return bool(files.find_entry(network)) or (not self._paths.network and bool(folder_entries(self._conf_dir)))

    def _copy_steps(self) -> tuple[Step, ...]:
        """Return the steps that keep a copy from hiding its original's changes."""
        files = NetworkFiles(self._conf_dir)
        with contextlib.suppress(NotReady):
            files.refresh_copies()
        return files.steps()

    def _build_entry(self) -> dict[str, Any]:
        """Return the complete entry, including its type and the settings for API access."""
        entry: dict[str, Any] = {"type": PLUGIN_TYPE, **self._desired.entry}
        if self._desired.service_account_dir:
            path = f"{self._paths.conf_dir}/{KUBECONFIG}"
            entry["kubernetes"] = {"kubeconfig": path, **self._desired.entry.get("kubernetes", {})}
            entry["capabilities"] = {ANNOTATIONS_CAPABILITY: True, **self._desired.entry.get("capabilities", {})}
        return entry

    def _absent_binary_error(self) -> NotReady | None:
        if self._desired.build_dir or os.path.exists(f"{self._mounted_bin_dir}/{BINARY_NAME}"):
            return None
        return NotReady(
            f"plugin binary {self._mounted_bin_dir}/{BINARY_NAME} not found",
            "install Python 3.11 or later on the node, and run this command again\n"
            "or build the plugin with `make cni-binary`, then install it with --packed dist/meshnet-cni",
        )


def _adds_entry(steps: tuple[Step, ...]) -> bool:
    return any(isinstance(step, Write) and names_plugin(step.after) for step in steps)


def _network_notices(network: Network, copied_file: str) -> list[str]:
    """Return warnings if podman might not use this network, or the entry might not last."""
    notices = []
    if copied_file:
        notices.append(
            f"{copied_file} can hold only one plugin, so pods use a copy of it. "
            "Unless `meshnet cni watch` runs, install again after that file changes"
        )
    if network.owner == "podman":
        notices.append("podman uses this network only with its CNI backend; see networkBackend in `podman info`")
    return notices


def _convert_os_error(error: OSError) -> MeshnetError:
    """Convert a file system error into a meshnet error with a hint."""
    path = error.filename or "the node's files"
    if isinstance(error, PermissionError):
        return PermissionMissing(f"cannot change {path}: {error.strerror}", hint="run this command as root")
    return ToolError(
        f"cannot change {path}: {error.strerror}", hint="check that the file system is writable and not full"
    )


Plan = InstallPlan  # deprecated
