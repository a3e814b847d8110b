"""The ``systemd`` command, which prints a unit, and is what that unit runs."""

import os
import re
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import click

import meshnet
from meshnet.api.warnings import apply_with_warnings
from meshnet.cli import output
from meshnet.cli.commands.apply import print_outcome, print_warnings
from meshnet.cli.commands.watch import print_entry
from meshnet.cli.options import backend_option, output_option
from meshnet.compiler.summary import summarise_all
from meshnet.host import applied_specs
from meshnet.host.change_results import Changes, describe_changes
from meshnet.host.store import read_store
from meshnet.host.supervisor.stored_proxies import StoredProxies
from meshnet.host.user_files import as_spec
from meshnet.host.warnings.writable import writable_warning
from meshnet.host.watch.emptied_lists import with_previous_lists
from meshnet.host.watch.loop import Watcher
from meshnet.host.watch.spec_folder import read_entry, spec_files
from meshnet.kernel import systemd as manager
from meshnet.kernel.netns import CURRENT_NAMESPACE, open_namespace
from meshnet.kernel.process import packed
from meshnet.model.errors import EXIT_OK, MeshnetError, ToolError, UsageError
from meshnet.model.host_spec import AnySpec
from meshnet.model.spec import Spec
from meshnet.reconciler.session import BackendOption, Session

EARLY_FIREWALLS = "nftables.service netfilter-persistent.service"
LATE_FIREWALLS = "iptables.service ip6tables.service firewalld.service"
"""These flush the rules when they start. The late ones follow slices.target, so no slice can wait for them."""

TEMPORARY_DIRECTORIES = ("/tmp", "/run", "/dev")  # noqa: S108
MAX_ATTEMPTS = 20
FOLDER = "/etc/meshnet"
PACKAGE_PARENT = Path(meshnet.__file__).parents[1]


@click.command()
@click.argument("spec", metavar="[SPEC]", required=False)
@backend_option
@click.option("--run", "in_unit", is_flag=True, help="Do the unit's work instead of printing it. The unit uses this.")
@output_option
def systemd(spec: str | None, backend: BackendOption, in_unit: bool, output_format: str) -> int:
    """Print a systemd unit that applies /etc/meshnet/*.yaml before the network starts, and then runs `meshnet watch`.

    SPEC can be another folder. If it is a file, the unit applies only that spec, and keeps running only if the
    spec needs a proxy or depends on the host's links. With cgroups, that unit runs before each start of the selected
    services, so nothing escapes.

    \b
    Example:
      meshnet systemd > /etc/systemd/system/meshnet.service
      systemctl enable --now meshnet
    """
    path = Path(FOLDER if spec is None else spec).absolute()
    if spec is None or (spec not in ("", "-") and path.is_dir()):
        if in_unit:
            raise UsageError("--run needs a spec file", hint="for a folder, run `meshnet watch --dir FOLDER`")
        return _print_unit(render_folder_unit(path, backend), list(_folder_warnings(path)), output_format)
    if spec == "-" or (path.exists() and not path.is_file()):
        raise UsageError(
            "the unit reads the spec at every boot", hint="save it in a file, such as /etc/meshnet/host.yaml"
        )
    loaded_spec = as_spec(spec)
    if in_unit:
        return _run(loaded_spec, backend, output_format)
    return _print_unit(render_unit(loaded_spec, path, backend), list(_warnings(loaded_spec, path)), output_format)


def _print_unit(text: str, warnings: list[str], output_format: str) -> int:
    print_warnings(warnings)
    output.print_result({"unit": text, "warnings": warnings}, output_format, text)
    return EXIT_OK


def render_folder_unit(folder: Path, backend: BackendOption) -> str:
    command = f"{_program()} watch --dir {_arguments(folder, backend)}"
    lines = [
        "[Unit]",
        "Description=meshnet traffic interception",
        _required_mounts(folder),
        *_early_order(f"{EARLY_FIREWALLS} ufw.service {LATE_FIREWALLS}"),
        "StartLimitIntervalSec=0",
        "\n[Service]",
        "Type=notify",
        f"ExecStart={command} --wait",
        f"ExecReload={command} --once",
        "Restart=always",
        "RestartSec=1",
        "KillMode=mixed",  # lets a repair finish
        f"RuntimeDirectory={manager.RUNTIME_DIRECTORY}",
        "RuntimeDirectoryPreserve=restart",
        *_environment(),
        "SyslogIdentifier=meshnet",
        "\n[Install]",
        "WantedBy=multi-user.target",
    ]
    return "".join(f"{line}\n" for line in lines)


def render_unit(spec: AnySpec, path: Path, backend: BackendOption) -> str:
    program, arguments = _program(), _arguments(path, backend)
    if spec.container_names:
        raise UsageError(
            "from.containers needs `meshnet watch`, because containers start later and change their addresses",
            hint=f"put the spec in {FOLDER}, and run `meshnet systemd` without a file",
        )
    if _needs_supervisor(spec) and _selected_units(spec):
        raise UsageError(
            "with cgroups, this unit doesn't keep running, but the spec needs a proxy",
            hint=f"put the spec in {FOLDER}, and run `meshnet systemd` without a file",
        )
    option = "" if backend == "auto" else f" --backend {backend}"
    units = " ".join(_selected_units(spec))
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
    if units:
        # Without RemainAfterExit, every start of a unit that requires this one runs it again.
        service = ["Type=oneshot", f"ExecStart={program} systemd --run {arguments}"]
    else:
        is_backend = _needs_watch(spec)
        service = [
            *(
                ("Type=notify", "Restart=on-failure", "RestartSec=2")
                if is_backend
                else ("Type=oneshot", "RemainAfterExit=yes")
            ),
            f"ExecStart={program} {'systemd --run' if is_backend or spec.cgroup_paths else 'apply'} {arguments}",
            f"ExecReload={program} apply {arguments}",
        ]
        if not _needs_supervisor(spec):  # systemd runs this after a crash too, which would let the traffic out
            service.append(f"ExecStop=-{program} remove --name {spec.name}{option}")  # it may be gone already
    lines = [
        "# Print this unit again after changing the name, cgroups, routing, attached, hairpin or dns in the spec.",
        "[Unit]",
        f"Description=meshnet traffic interception ({spec.name})",
        _required_mounts(path.resolve().parent),
        *order,
        *([f"Before={units}"] if units else []),
        "StartLimitIntervalSec=0",
        "\n[Service]",
        *service,
        *_environment(),
        "SyslogIdentifier=meshnet",
        "\n[Install]",
        "WantedBy=multi-user.target",
        *([f"RequiredBy={units}"] if units else []),
    ]
    return "".join(f"{line}\n" for line in lines)


def _program() -> str:
    program = packed.command() or sys.executable
    if not program.isprintable() or set(program) & set("\"'\\$"):
        raise UsageError(f"systemd cannot start {program!r}", hint="install meshnet in a plainer path")
    return _quote(program) + ("" if packed.command() else " -P -m meshnet")


def _arguments(path: Path, backend: BackendOption) -> str:
    return _quote(str(path).replace("$", "$$")) + ("" if backend == "auto" else f" --backend {backend}")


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
    mounts = dict.fromkeys(_quote(os.path.realpath(one)) for one in paths)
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
    """Return whether the unit keeps running, for a proxy, to follow networks, or to put back routes."""
    has_link_routes = bool(spec.routing.reply_via or spec.routing.reply_interfaces)
    return has_link_routes or _follows_networks(spec) or _needs_supervisor(spec)


def _needs_supervisor(spec: AnySpec) -> bool:
    return not isinstance(spec, Spec) and spec.needs_supervisor


def _follows_networks(spec: AnySpec) -> bool:
    return not isinstance(spec, Spec) and spec.follows_networks


def _selected_units(spec: AnySpec) -> list[str]:
    return list(dict.fromkeys(filter(None, map(manager.cgroup_unit, spec.cgroup_paths))))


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
    elif any(one.stat().st_uid or writable_warning(one) for one in (path, path.parent)):
        remedy = "Let only root write to it and its folder" if path.parent == Path(FOLDER) else f"Move it to {FOLDER}"
        yield f"other users than root can change {path}, and with it this host's rules. {remedy}"


def _warnings(spec: AnySpec, path: Path) -> Iterator[str]:
    yield from _place_warnings(path)
    if len(units := _selected_units(spec)) > 1:
        yield f"if {' and '.join(units)} restart together, the unit can miss one of them. Put them in one slice"
    if spec.routing.reply_via and _selected_units(spec):
        yield "with cgroups, the unit doesn't put the route to routing.replyVia back after its link was down"
    if spec.routing.reply_interfaces and _selected_units(spec):
        yield "with cgroups, the unit doesn't follow routing.replyInterfaces. Move that to a spec of its own"
    if _follows_networks(spec) and _selected_units(spec):
        yield f"with cgroups, the unit doesn't follow attached and hairpin. Use the unit for the folder {FOLDER}"


def _run(spec: AnySpec, backend: BackendOption, output_format: str) -> int:
    paths, units = spec.cgroup_paths, _selected_units(spec)
    manager.require_matching_slices(paths)
    for _ in range(MAX_ATTEMPTS):
        ids = manager.create_cgroups(paths)
        try:
            changes = _apply(spec, backend)
        except ToolError:
            if ids == manager.create_cgroups(paths):
                raise
            continue
        if len(units) > 1:  # a restart of another service joins this run instead of causing a new one
            manager.await_stops(units)
        if ids == manager.create_cgroups(paths):
            break
    else:
        raise ToolError("the selected cgroups keep being deleted", hint="put the services in one slice")
    print_outcome(changes, output_format, f"applied {spec.source.file} to {changes.namespace}")
    if _needs_watch(spec) and not units:
        log = partial(print_entry, output_format)
        with open_namespace() as namespace, StoredProxies(namespace, lambda one: one.name == spec.name, log) as proxies:
            Watcher(namespace, log, None, manager.notify_ready, apply_with_warnings, proxies).run(waits=True)
            proxies.drain()
    else:
        manager.notify_ready()
    return EXIT_OK


def _apply(spec: AnySpec, backend: BackendOption) -> Changes:
    """Unlike ``meshnet apply``, this doesn't refuse while a change is unconfirmed, because a service may be waiting."""
    with Session(CURRENT_NAMESPACE, backend) as session:
        spec, kept_lists = with_previous_lists(spec, read_store(session.namespace).specs)
        update = applied_specs.beside(session, spec)
        changes, warnings = apply_with_warnings(update, follows_restarts=True)
        warnings = (*(entry.message for entry in kept_lists), *warnings)
        return describe_changes(session, changes, warnings, summarise_all(update.specs, update.facts))
