"""``meshnet-init``, which loads a pod's rules in an init container, from a spec or the flags of istio-iptables.

It runs every time a pod starts, so it avoids click.
"""

from __future__ import annotations

import grp
import os
import pwd
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from meshnet import __version__
from meshnet.core.compiler.istio.known_bugs import known_bug_warnings
from meshnet.core.compiler.pipeline import compile_spec, resolve_families
from meshnet.core.kernel.facts import gather_facts
from meshnet.core.kernel.host_signs import host_sign
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, NamespaceRef, missing_capabilities, open_namespace
from meshnet.core.model.errors import EXIT_FAILED, EXIT_OK, MeshnetError, UsageError, describe_error
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import SPEC_VARIABLE
from meshnet.core.model.plan import ChangeSet, Observed
from meshnet.core.model.ports import parse_port
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.reconcile import reconcile
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.core.render.plan import render
from meshnet.core.spec.dialects.istio import IdLookup, ignored_item_warnings
from meshnet.init.flags import (
    BACKEND_BY_BINARY,
    VARIABLE_BY_OPTION,
    Settings,
    build_spec,
    help_lines,
    parse_duration,
    parse_settings,
    validate_choices,
)

if TYPE_CHECKING:
    from meshnet.probe.validation import Validation

EXIT_VALIDATION_FAILED = 126
"""istio-iptables uses this exit code, and tools that monitor pod start-up look for it."""

EXIT_INTERRUPTED = 130

DEFAULT_PROBE_PORT = 15002
"""The same default as istio-iptables. Nothing listens on this port."""

DEFAULT_PROBE_TIMEOUT_SECONDS = 5

VALIDATION_HINT = (
    "run meshnet-init --dry-run to see which rules are missing. If a CNI plugin installs the rules, the pod probably "
    "started before the plugin was ready: delete the pod so that it is recreated"
)


def run() -> None:
    """Run ``meshnet-init`` and exit the process. This is the console script's entry point."""
    code = main(sys.argv[1:], os.environ)
    try:
        if sys.stdout is not None:  # None if the process started with stdout closed
            sys.stdout.flush()
    except BrokenPipeError:
        pass  # the reader closed the pipe, which is not an error
    except OSError as error:
        _log(f"cannot write to standard output: {error.strerror}")
        code = code or EXIT_FAILED
    os._exit(code)  # skip interpreter shutdown, which takes a tenth of the run time


def main(arguments: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command line and return its exit code. Errors are printed as messages rather than tracebacks."""
    try:
        settings = parse_settings(arguments, environment)
        return _dispatch(settings)
    except MeshnetError as error:
        from meshnet.core.model.backend_advice import INIT_OPTIONS, reworded

        error.hint = reworded(error.hint, INIT_OPTIONS)
        for line in error.lines():
            _log(line)
        if _asks_for_json(arguments, environment):
            _print_json({"error": {"kind": error.kind, "lines": error.lines()}})
        return error.exit_code
    except KeyboardInterrupt:
        _log("interrupted")
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        return EXIT_OK  # the reader closed the pipe, which is not an error
    except OSError as error:
        _log(describe_error(error))
        return EXIT_FAILED


def _asks_for_json(arguments: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Return whether the output format is JSON. This reads the raw arguments, because parsing them may have failed."""
    if any(argument.startswith("--output") for argument in arguments):
        return "json" in arguments or "--output=json" in arguments
    return environment.get(VARIABLE_BY_OPTION["output"]) == "json"


def _dispatch(settings: Settings) -> int:
    """Perform the action that the settings select and return the exit code."""
    if settings.flag("help"):
        print("\n".join(help_lines()))
        return EXIT_OK
    if settings.flag("version"):
        print(f"meshnet-init, version {__version__}")
        return EXIT_OK
    for line in settings.warnings:
        _log(f"warning: {line}")
    validate_choices(settings)
    output_format = settings.text("output", "text")
    namespace_ref = _target_namespace(settings)
    print_spec = settings.flag("print-spec")  # overrides every other action
    if settings.flag("cleanup-only") and not (print_spec or settings.flag("skip-rule-apply")):
        return _clean_up(settings, namespace_ref, output_format)
    request = _Request(settings)
    if print_spec:
        _print_spec(request, namespace_ref)
        return EXIT_OK
    report = _apply(request, namespace_ref, output_format)
    code = EXIT_OK
    if settings.flag("run-validation") and not settings.flag("dry-run"):
        validation = _validate(request, namespace_ref, output_format)
        report["validation"] = validation
        code = EXIT_OK if validation["redirected"] else EXIT_VALIDATION_FAILED
    if output_format == "json":
        _print_json(report)
    return code


class _Request:
    """The user's settings and their spec, which is loaded at once, or else built from the options.

    ``build_spec`` sets ``spec`` and ``facts`` (properties of the namespace, such as its address families). It is a
    separate step so that, to save time, it can run while iptables-save reads the current rules.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        if settings.has_spec:
            self.spec = _load_spec(settings)

    def build_spec(self, facts: Facts) -> None:
        """Build ``self.spec`` from the user's settings and the namespace's properties (``facts``)."""
        self.facts = facts
        if self.settings.has_spec:
            return
        self.spec = build_spec(self.settings, facts, IdLookup(_look_up_uid, _look_up_gid))
        if facts.global_ipv6 and self.spec.families == (4,):
            _log("note: only IPv4 is intercepted; use --dual-stack (ISTIO_DUAL_STACK) to intercept IPv6 too")

    def print_warnings(self) -> None:
        """Print a warning for each ignored setting, each known bug of the istio profile, and rules without effect."""
        warnings = self._spec_warnings() if self.settings.has_spec else self._option_warnings()
        for line in warnings:
            _log(f"warning: {line}")
        if 0 in (*self.spec.sidecar.uids, *self.spec.sidecar.gids):
            from meshnet.core.spec.warnings import root_sidecar_warnings

            for line in root_sidecar_warnings(self.spec):
                _log(f"warning: {line}")
        if self.spec.inbound.connect_to == "loopback":  # for the usual 127.0.0.6, every pod would warn
            from meshnet.core.spec.warnings import local_client_warnings

            for line in local_client_warnings(self.spec):
                _log(f"warning: {line}")

    def warn_about_host(self, session: Session) -> None:
        """Print a warning if a pod's rules are about to go into a host's namespace, as in a pod with hostNetwork."""
        if self.spec.intercepts_anything and (sign := host_sign(session.namespace)):
            _log(
                f"warning: {sign} in this network namespace, so it may be a host's, as with hostNetwork. "
                "The rules apply to all its programs, and can cut off SSH. To remove them, use --cleanup-only. "
                "For a host, use `meshnet apply` with kind: Host"
            )

    def _spec_warnings(self) -> Iterator[str]:
        yield from known_bug_warnings(self.spec, fix="set profile to meshnet in the spec")
        if not self.spec.intercepts_anything:
            yield "nothing is intercepted: the spec selects no inbound, outbound or DNS traffic"

    def _option_warnings(self) -> Iterator[str]:
        yield from ignored_item_warnings(self.settings.options)
        yield from known_bug_warnings(self.spec, is_injected=self.settings.is_injected)
        if self.spec.dns.capture == "resolvers" and not (self.spec.dns.resolvers or self.facts.resolvers):
            yield (
                f"DNS capture is disabled because {self.facts.resolvers_from} lists no name servers; "
                "use --capture-all-dns to capture queries to any server"
            )
        if not self.spec.intercepts_anything:
            yield "nothing is intercepted: pass a spec with --spec FILE, or select traffic with -b '*' and -i '*'"


def _load_spec(settings: Settings) -> Spec:
    """Return the spec of --spec or MESHNET_SPEC. Raises UsageError if it is unreadable, and SpecError if invalid."""
    from meshnet.core.kernel.process.site_packages import make_importable
    from meshnet.core.spec.load import load_text
    from meshnet.host.user_files import find_id, read_text

    make_importable("yaml")
    if settings.spec_file:
        text, name = read_text(settings.spec_file, "spec")
        return load_text(text, name, find_id)
    return load_text(settings.spec_text, SPEC_VARIABLE, find_id)


def _print_spec(request: _Request, namespace_ref: NamespaceRef) -> None:
    from meshnet.core.kernel.process.site_packages import make_importable

    make_importable("yaml")
    from meshnet.core.spec.dump import to_yaml

    request.build_spec(_read_facts(namespace_ref))
    print(to_yaml(request.spec), end="")


def _apply(request: _Request, namespace_ref: NamespaceRef, output_format: str) -> dict[str, Any]:
    """Install the rules, honouring --dry-run and --skip-rule-apply, and return the report for JSON output."""
    settings = request.settings
    if settings.flag("skip-rule-apply"):
        request.build_spec(_read_facts(namespace_ref))  # validates the flags
        report = {}
    elif settings.flag("dry-run"):
        report = _preview_rules(request, namespace_ref, output_format)
    else:
        report = _write_rules(request, namespace_ref, output_format)
    return {"profile": request.spec.profile} | report


def _write_rules(request: _Request, namespace_ref: NamespaceRef, output_format: str) -> dict[str, Any]:
    with _open_session(request.settings, namespace_ref, request.build_spec) as session:
        request.print_warnings()
        request.warn_about_host(session)
        session.warn_about_sysctls(request.spec)
        receipt = session.apply(request.spec, rewrite=request.settings.flag("force-apply"))
        return _report_changes(session, receipt.changes, output_format, f"applied, profile {request.spec.profile}")


def _preview_rules(request: _Request, namespace_ref: NamespaceRef, output_format: str) -> dict[str, Any]:
    if missing_capabilities(("CAP_NET_ADMIN",)):
        request.build_spec(_read_facts(namespace_ref))
        request.print_warnings()
        _log("note: cannot read the current rules without CAP_NET_ADMIN; showing the changes for an empty namespace")
        return _report_dry_run("iptables", _changes_for_empty_namespace(request), output_format)
    with _open_session(request.settings, namespace_ref, request.build_spec) as session:
        request.print_warnings()
        request.warn_about_host(session)
        session.warn_about_sysctls(request.spec)
        changes = session.preview(request.spec)
        _log_session_info(session)
        return _report_dry_run(session.backend, changes, output_format) | _session_info(session)


def _changes_for_empty_namespace(request: _Request) -> ChangeSet:
    """Return the changes that the request would make to a namespace without any rules."""
    facts = request.facts
    if request.spec.inbound.excludes_node:
        from meshnet.core.kernel.node import with_node_addresses

        facts = with_node_addresses(facts, node_netlink=None)
    traced = request.settings.flag("iptables-trace-logging")
    plan = render(compile_spec(request.spec, facts), _backend(request.settings), traced=traced)
    return reconcile(plan, Observed())


def _clean_up(settings: Settings, namespace_ref: NamespaceRef, output_format: str) -> int:
    """Remove the rules for --cleanup-only, or preview the removal with --dry-run. Return the exit code."""
    with _open_session(settings, namespace_ref) as session:
        if settings.flag("dry-run"):
            changes = session.removal_changes()
            _log_session_info(session)
            report = _report_dry_run(session.backend, changes, output_format) | _session_info(session)
        else:
            report = _report_changes(session, session.remove().changes, output_format, "removed")
    if output_format == "json":
        _print_json(report)
    return EXIT_OK


def _open_session(
    settings: Settings, namespace_ref: NamespaceRef, on_facts: Callable[[Facts], None] | None = None
) -> Session:
    """Open a session on the namespace. The session treats rules left by istio-iptables as meshnet's own.

    ``on_facts`` is called as soon as the session has inspected the namespace.
    """
    backend = _backend(settings)
    traced = settings.flag("iptables-trace-logging")
    return Session(namespace_ref, backend, adopting=True, traced=traced, on_facts=on_facts)


def _backend(settings: Settings) -> BackendOption:
    """Return the requested backend. As in istio-iptables, --native-nftables overrides --force-iptables-binary."""
    if settings.flag("native-nftables"):
        return "nftables"
    return BACKEND_BY_BINARY[settings.text("force-iptables-binary")]


def _report_dry_run(backend: str, changes: ChangeSet, output_format: str) -> dict[str, Any]:
    """Return the JSON report for a dry run. In text mode, also print the planned changes."""
    from meshnet.host.change_results import ToolInput, tool_inputs

    inputs = tool_inputs(backend, changes.steps)
    if output_format == "text":
        print("\n".join(map(str, inputs)).rstrip("\n") or "nothing to do")
    field_names = ToolInput.__match_args__
    steps = [{name: getattr(tool_input, name) for name in field_names} for tool_input in inputs]
    return {"dry_run": True, "steps": steps, "differences": list(changes.differences)}


def _report_changes(session: Session, changes: ChangeSet, output_format: str, action: str) -> dict[str, Any]:
    """Return the JSON report for completed changes. In text mode, also print a summary that starts with ``action``."""
    _log_session_info(session)
    if output_format == "text":
        print(_summary(changes, action))
    return {"changed": not changes.empty, "differences": list(changes.differences)} | _session_info(session)


def _summary(changes: ChangeSet, action: str) -> str:
    if changes.empty:
        return "nothing to do: already up to date"
    count = len(changes.differences)
    noun = "change" if count == 1 else "changes"
    return f"{action}: {count} {noun}"


def _session_info(session: Session) -> dict[str, Any]:
    """Return the JSON fields for the chosen backend, the reason for choosing it, and any notices."""
    return {
        "backend": session.backend,
        "reason": session.reason,
        "notices": [notice.text for notice in session.notices],
    }


def _log_session_info(session: Session) -> None:
    """Print the chosen backend and any notices to standard error."""
    _log(f"backend {session.backend}: {session.reason}")
    for notice in session.notices:
        _log(str(notice))


def _validate(request: _Request, namespace_ref: NamespaceRef, output_format: str) -> dict[str, Any]:
    """Check that connections are redirected (--run-validation), print the results and return the JSON report."""
    validation = _make_test_connections(request, namespace_ref)
    for result in validation.families:
        if not result.redirected:
            _log(f"validation failed, IPv{result.family}: {result.message}")
        elif output_format == "text":
            print(f"validated, IPv{result.family}: {result.message}")
    if not validation.families:
        _log("note: nothing to validate: with these settings, the test connection would not be intercepted")
    if not validation.redirected:
        _log(f"next: {VALIDATION_HINT}")
    outcomes = [
        {"family": result.family, "redirected": result.redirected, "message": result.message}
        for result in validation.families
    ]
    return {"redirected": validation.redirected, "families": outcomes}


def _make_test_connections(request: _Request, namespace_ref: NamespaceRef) -> Validation:
    """Test the rules in each family. In place of istio-validation, make only the connection that it would make."""
    settings = request.settings
    facts = request.facts
    port = settings.parse("iptables-probe-port", parse_port, DEFAULT_PROBE_PORT)
    timeout = settings.parse("probe-timeout", parse_duration, DEFAULT_PROBE_TIMEOUT_SECONDS)
    is_validation_container = settings.is_injected and settings.flag("skip-rule-apply")
    if is_validation_container and namespace_ref == CURRENT_NAMESPACE:
        from meshnet.probe.istio_validation import validate_like_istio

        is_ipv6_only = facts.global_ipv6 and not facts.global_ipv4
        return validate_like_istio(request.spec, 6 if is_ipv6_only else 4, probe_port=port, wait=timeout)
    from meshnet.probe.validation import validate

    families = resolve_families(request.spec, facts)
    return validate(namespace_ref, request.spec, families, probe_port=port, wait=timeout)


def _target_namespace(settings: Settings) -> NamespaceRef:
    """Return the namespace to configure: the one in --network-namespace, or else the current one."""
    path_or_name = settings.text("network-namespace")
    if settings.flag("cni-mode") and not path_or_name:
        raise UsageError("--cni-mode (CNI_MODE) requires --network-namespace (NETWORK_NAMESPACE)")
    if not path_or_name:
        return CURRENT_NAMESPACE
    if path_or_name.startswith("/"):
        return NamespaceRef("path", path_or_name)
    return NamespaceRef("name", path_or_name)


def _read_facts(namespace_ref: NamespaceRef) -> Facts:
    """Enter the namespace and return its facts, such as its address families and DNS resolvers."""
    with open_namespace(namespace_ref) as namespace, namespace.entered():
        return gather_facts(namespace_ref)


def _look_up_uid(name: str) -> int | None:
    try:
        return pwd.getpwnam(name).pw_uid
    except KeyError:
        return None


def _look_up_gid(name: str) -> int | None:
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return None


def _log(line: str) -> None:
    """Print a line to standard error immediately, ignoring write errors."""
    if sys.stderr is None:
        return  # stderr was closed at start-up, and print would fall back to stdout
    try:
        print(f"meshnet-init: {line}", file=sys.stderr, flush=True)
    except OSError:
        return  # there is nowhere left to report the error


def _print_json(report: Any) -> None:
    import json

    from meshnet.compat import with_old_keys

    print(json.dumps(with_old_keys("meshnet-init", report), indent=2))
