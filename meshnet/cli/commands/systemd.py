"""The ``systemd`` command, which prints a unit, and is what that unit runs."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

import meshnet
from meshnet.checks.warnings import apply_with_warnings
from meshnet.checks.writable import writable_warning
from meshnet.cli import output
from meshnet.cli.commands.apply import print_outcome, print_warnings
from meshnet.cli.commands.watch import print_entry
from meshnet.cli.event_options import log_option
from meshnet.cli.options import backend_option, output_option
from meshnet.core.kernel import systemd as manager
from meshnet.core.kernel.netns import open_namespace
from meshnet.core.kernel.process import packed
from meshnet.core.model.errors import EXIT_OK, MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.session import BackendOption
from meshnet.host.backlog import as_reload
from meshnet.host.locks import has_supervisor
from meshnet.host.user_files import as_spec
from meshnet.service.outdated import OnLocked
from meshnet.service.sandboxing import SANDBOXING
from meshnet.service.supervisor.services import prepare_process
from meshnet.service.supervisor.single_spec import MAX_ATTEMPTS as MAX_ATTEMPTS
from meshnet.service.supervisor.single_spec import apply_with_cgroups, keep_applied, selected_units
from meshnet.service.watch.spec_folder import read_entry, spec_files

EARLY_FIREWALLS = "nftables.service netfilter-persistent.service"
LATE_FIREWALLS = "iptables.service ip6tables.service firewalld.service"
"""These flush the rules when they start. The late ones follow slices.target, so no slice can wait for them."""

TEMPORARY_DIRECTORIES = ("/tmp", "/run", "/dev")  # noqa: S108
FOLDER = "/etc/meshnet"
PACKAGE_PARENT = Path(meshnet.__file__).parents[1]


@click.command()
@click.argument("spec", metavar="[SPEC]", required=False)
@backend_option
@click.option("--run", "in_unit", is_flag=True, help="Do the unit's work instead of printing it. The unit uses this.")
@click.option(
    "--watch/--no-watch",
    "watches",
    default=None,
    help="With --run: keep running after the spec is applied, or exit.  [default: keep running if the spec needs it]",
)
@log_option("log_path")
@output_option
def systemd(
    spec: str | None,
    backend: BackendOption,
    in_unit: bool,
    watches: bool | None,
    log_path: str | None,
    output_format: str,
) -> int:
    """Print a systemd unit that applies /etc/meshnet/*.yaml before the network starts, and then runs `meshnet watch`.

    SPEC can be another folder. If it is a file, the unit applies only that spec. With cgroups, it does so before
    each start of the selected services, so nothing escapes.

    \b
    Example:
      meshnet systemd > /etc/systemd/system/meshnet.service
      systemctl enable --now meshnet
    """
    if watches is not None and not in_unit:
        raise UsageError("--watch and --no-watch need --run", hint="leave it out, because every printed unit watches")
    if log_path not in (None, "-"):
        log_path = str(Path(log_path or "").absolute())
    warnings = [] if in_unit else _log_warnings(log_path)
    path = Path(FOLDER if spec is None else spec).absolute()
    if spec is None or (spec not in ("", "-") and path.is_dir()):
        if in_unit:
            raise UsageError("--run needs a spec file", hint="for a folder, run `meshnet watch --dir FOLDER`")
        return _print_unit(
            render_folder_unit(path, backend, log_path), [*warnings, *_folder_warnings(path)], output_format
        )
    if spec == "-" or (path.exists() and not path.is_file()):
        raise UsageError(
            "the unit reads the spec at every boot", hint="save it in a file, such as /etc/meshnet/host.yaml"
        )
    if watches is False:
        with as_reload(path):
            return _run(as_spec(spec), path, backend, output_format, log_path, watches=False)
    loaded_spec = as_spec(spec)
    if in_unit:
        return _run(loaded_spec, path, backend, output_format, log_path, watches=watches)
    return _print_unit(
        render_unit(loaded_spec, path, backend, log_path), [*warnings, *_place_warnings(path)], output_format
    )


def _print_unit(text: str, warnings: list[str], output_format: str) -> int:
    print_warnings(warnings)
    output.print_result({"unit": text, "warnings": warnings}, output_format, text)
    return EXIT_OK


def render_folder_unit(folder: Path, backend: BackendOption, log_path: str | None = None) -> str:
    command = f"{_program()} watch --dir {_arguments(folder, backend)}"
    lines = [
        "[Unit]",
        "Description=meshnet traffic interception",
        _required_mounts(folder),
        *_early_order(f"{EARLY_FIREWALLS} ufw.service {LATE_FIREWALLS}"),
        "StartLimitIntervalSec=0",
        "\n[Service]",
        "Type=notify",
        f"ExecStart={command} --wait{_log_argument(log_path)}",
        f"ExecReload={command} --once",
        "Restart=always",
        "RestartSec=1",
        "KillMode=mixed",  # lets a repair finish
        f"RuntimeDirectory={manager.RUNTIME_DIRECTORY}",
        "RuntimeDirectoryPreserve=restart",
        *_environment(),
        *SANDBOXING,
        *_log_access(log_path),
        "SyslogIdentifier=meshnet",
        "\n[Install]",
        "WantedBy=multi-user.target",
    ]
    return "".join(f"{line}\n" for line in lines)


def render_unit(spec: AnySpec, path: Path, backend: BackendOption, log_path: str | None = None) -> str:
    program = _program()
    arguments = _arguments(path, backend)
    option = "" if backend == "auto" else f" --backend {backend}"
    units = " ".join(selected_units(spec))
    if _needs_network(spec) and (early := {"user.slice", "machine.slice"} & set(units.split())):
        raise UsageError(
            f"{min(early)} starts before the network, which routing.replyVia and dns.capture: resolvers need",
            hint="select users instead, or list the servers in dns.resolvers",
        )
    firewalls = EARLY_FIREWALLS if ".slice" in units else f"{EARLY_FIREWALLS} {LATE_FIREWALLS}"
    if _needs_network(spec):
        order = ["Wants=network-online.target", f"After=network-online.target {firewalls}"]
    else:
        order = _early_order(firewalls)
    service = [
        "Type=notify",
        f"ExecStart={program} systemd --run {arguments} --watch{_log_argument(log_path)}",
        f"ExecReload={_apply_command(path, backend) if spec.cgroup_paths else f'{program} apply {arguments}'}",
        "KillMode=mixed",  # lets a repair finish
    ]
    if ".slice" not in units:  # a restart would also restart the slice, and so end every login in it
        service += ("Restart=on-failure", "RestartSec=2")
    if not (units or _needs_supervisor(spec)):
        service.append(f"ExecStop=-{program} remove --name {spec.name}{option}")  # it may be gone already
    lines = [
        "# Print this unit again after changing the name, cgroups, routing or dns in the spec.",
        "[Unit]",
        f"Description=meshnet traffic interception ({spec.name})",
        _required_mounts(path.resolve().parent),
        *order,
        *([f"Before={units}"] if units else []),
        "StartLimitIntervalSec=0",
        "\n[Service]",
        *service,
        *_environment(),
        *SANDBOXING,
        *_log_access(log_path),
        "SyslogIdentifier=meshnet",
        "\n[Install]",
        "WantedBy=multi-user.target",
        *([f"RequiredBy={units}"] if units else []),
    ]
    return "".join(f"{line}\n" for line in lines)


def _apply_command(path: Path, backend: BackendOption) -> str:
    return f"{_program()} systemd --run {_arguments(path, backend)} --no-watch"


def _program() -> str:
    program = packed.command() or sys.executable
    if not program.isprintable() or set(program) & set("\"'\\$"):
        raise UsageError(f"systemd cannot start {program!r}", hint="install meshnet in a plainer path")
    return _quote(program) + ("" if packed.command() else " -P -m meshnet")


def _arguments(path: Path, backend: BackendOption) -> str:
    return _quote(str(path).replace("$", "$$")) + ("" if backend == "auto" else f" --backend {backend}")


def _log_argument(log_path: str | None) -> str:
    return "" if log_path is None else f" --log {_quote(log_path.replace('$', '$$'))}"


def _log_access(log_path: str | None) -> Iterator[str]:
    """Let the unit write to the log's folder, which may be below /etc or /home."""
    if log_path and log_path != "-":
        yield f"ReadWritePaths={_quote(f'-{Path(os.path.realpath(log_path)).parent}')}"


def _log_warnings(log_path: str | None) -> list[str]:
    if log_path is None or log_path == "-":
        return []
    path = Path(log_path)
    if os.path.isdir(path):  # noqa: PTH112 (it doesn't raise for another user's folder)
        raise UsageError(f"--log: {path} is a folder", hint="pass a file, such as /var/log/meshnet.json")
    return [] if os.access(path.parent, os.F_OK) else [f"{path.parent} doesn't exist. Create it, or nothing is logged"]


def _early_order(firewalls: str) -> list[str]:
    return [
        "DefaultDependencies=no",
        f"After=local-fs.target systemd-sysctl.service systemd-sysusers.service {firewalls}",
        "Wants=network-pre.target",
        "Before=network-pre.target shutdown.target",
        "Conflicts=shutdown.target",
    ]


def _required_mounts(folder: Path) -> str:
    paths = (folder, sys.prefix, packed.command() or PACKAGE_PARENT)
    mounts = dict.fromkeys(_quote(os.path.realpath(path)) for path in paths)
    return f"RequiresMountsFor={' '.join(mounts)}"


def _environment() -> Iterator[str]:
    if PACKAGE_PARENT in (Path(entry).absolute() for entry in os.environ.get("PYTHONPATH", "/").split(os.pathsep)):
        yield f"Environment={_quote(f'PYTHONPATH={PACKAGE_PARENT}')}"


def _quote(text: str) -> str:
    """Return text as one word of a unit file. See systemd.syntax(7)."""
    if not text.isprintable():
        raise UsageError(f"a unit cannot refer to {text!r}", hint="use a path without control characters")
    if re.fullmatch(r"[\w/.@:+=-]+", text):
        return text
    return '"' + re.sub(r'["\\]', r"\\\g<0>", text).replace("%", "%%") + '"'


def _needs_network(spec: AnySpec) -> bool:
    reads_resolvers = isinstance(spec, Spec) and spec.dns.capture == "resolvers" and not spec.dns.resolvers
    return bool(spec.routing.reply_via) or reads_resolvers


def _needs_watch(spec: AnySpec) -> bool:
    """Return whether a unit from before 0.5.0 expects its process to keep running."""
    has_link_routes = bool(spec.routing.reply_via or spec.routing.reply_interfaces)
    return (has_link_routes or _follows_networks(spec) or _needs_supervisor(spec)) and not selected_units(spec)


def _needs_supervisor(spec: AnySpec) -> bool:
    return not isinstance(spec, Spec) and spec.needs_supervisor


def _follows_networks(spec: AnySpec) -> bool:
    return not isinstance(spec, Spec) and spec.follows_networks


def _folder_warnings(folder: Path) -> Iterator[str]:
    try:
        paths = spec_files(folder)
    except UsageError as error:
        yield f"{error.message}. Create it, and put the specs in it"
        return
    if not paths:
        yield f"{folder} has no *.yaml files yet"
    for path in paths:
        try:
            read_entry(path)
            yield from _place_warnings(path)
        except MeshnetError as error:
            yield f"{path} will be skipped: {error.message}"


def _place_warnings(path: Path) -> Iterator[str]:
    if any(path.is_relative_to(directory) for directory in TEMPORARY_DIRECTORIES):
        yield f"{path} may be gone after a reboot. Move it to /etc/meshnet"
    elif any(checked.stat().st_uid or writable_warning(checked) for checked in (path, path.parent)):
        remedy = "Let only root write to it and its folder" if path.parent == Path(FOLDER) else f"Move it to {FOLDER}"
        yield f"other users than root can change {path}, and with it this host's rules. {remedy}"


def _run(
    spec: AnySpec, path: Path, backend: BackendOption, output_format: str, log_path: str | None, *, watches: bool | None
) -> int:
    apply = partial(apply_with_warnings, follows_restarts=True)

    def change(spec: AnySpec, on_locked: OnLocked = lambda: None) -> None:
        changes = apply_with_cgroups(spec, backend, apply, on_locked)
        print_outcome(changes, output_format, f"applied {spec.source.file} to {changes.namespace}")

    keeps_running = _needs_watch(spec) if watches is None else watches
    if keeps_running:
        prepare_process()
    files = _precede_services(spec, path, backend) if watches and manager.is_booted() else []
    change(spec)
    if keeps_running:
        keep_applied(spec.name, str(path), change, apply, partial(print_entry, output_format), log_path)
    elif watches is None:
        print_warnings(list(_earlier_unit_warnings(spec)))
        manager.notify_ready()
    for file in files:  # after a failure they stay, so that no service starts without its rules
        Path(file).unlink(missing_ok=True)
    return EXIT_OK


def _precede_services(spec: AnySpec, path: Path, backend: BackendOption) -> list[str]:
    """Have the spec applied before each later start of a selected unit, and return the files that do so.

    A watcher sees a new cgroup too late for its first connection. One service for all units would not do either,
    because systemd lets a start join a run that is about to end.
    """
    files = []
    for unit in selected_units(spec):
        lines = [
            f"Description=meshnet traffic interception ({spec.name}) for {unit}",
            "StartLimitIntervalSec=0",
            "[Service]",
            "Type=oneshot",
            f"ExecStart={_apply_command(path, backend)}",
            *_environment(),
            *SANDBOXING,
            "SyslogIdentifier=meshnet",
        ]
        name = f"meshnet-{spec.name}-before-{unit.replace('@', ':').removesuffix('.service')}.service"
        files += manager.require_before_start(unit, name, "".join(f"{line}\n" for line in lines))
    if files:
        manager.reload_units()
    return files


def _earlier_unit_warnings(spec: AnySpec) -> Iterator[str]:
    remedy = "Print the unit again with `meshnet systemd SPEC`, and restart it"
    with suppress(OSError), open_namespace() as namespace:
        if _needs_supervisor(spec) and not has_supervisor(namespace, spec.name):
            yield f"{spec.name} needs a proxy that this unit doesn't run, so its traffic stops. {remedy}"
    if len(units := selected_units(spec)) > 1:
        yield f"if {' and '.join(units)} restart together, this unit can miss one of them. {remedy}"
