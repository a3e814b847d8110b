"""``meshnet-init``: istio-iptables' command line, for an init container. No click here: its start is a pod's start."""

from __future__ import annotations

import posix
import sys

from meshnet.cli.init_flags import BACKEND_BY_BINARY, Settings, parse_duration, parse_settings, validate_choices
from meshnet.kernel.netns import CURRENT_NAMESPACE, NamespaceRef, missing_capabilities
from meshnet.kernel.run import environment
from meshnet.model.errors import EXIT_FAILED, EXIT_OK, MeshnetError, UsageError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any

    from meshnet.model.facts import Facts
    from meshnet.model.plan import ChangeSet
    from meshnet.model.spec import Families, Profile, Spec
    from meshnet.reconciler.session import BackendOption, Session

NOT_VALIDATED = 126
"""The original's exit code for it: whoever waits for a pod's start looks at this number."""

PROBE_PORT = 15002
"""The original's default; nothing listens there."""

NEXT = (
    "meshnet-init --dry-run shows which rules are missing; if a CNI plugin was to write them, the pod started before "
    "the plugin was ready: delete the pod, so that it starts anew"
)


def run() -> None:
    """The console script: every way to fail ends in a line and an exit code, none in a traceback."""
    code = main(sys.argv[1:], environment())
    try:
        if sys.stdout is not None:  # it was closed before we came
            sys.stdout.flush()
    except BrokenPipeError:
        pass  # the reader of our output went away: nobody is left to tell
    except OSError as error:
        _say(f"the output couldn't be written: {error.strerror}")
        code = code or EXIT_FAILED
    posix._exit(code)  # without taking every module apart first, which costs a tenth of a start


def main(arguments: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command line and return its exit code."""
    try:
        settings = parse_settings(arguments, environment)
        return _main(settings)
    except MeshnetError as error:
        for line in error.lines():
            _say(line)
        if "json" in arguments or "--output=json" in arguments:
            _json({"error": {"kind": error.kind, "lines": error.lines()}})
        return error.exit_code
    except KeyboardInterrupt:
        _say("interrupted")
        return 130
    except BrokenPipeError:
        return EXIT_OK  # the reader of our output went away: nobody is left to tell
    except OSError as error:
        _say(str(error))
        return EXIT_FAILED


def _main(settings: Settings) -> int:
    if settings.flag("help"):
        from meshnet.cli.init_flags import help_lines

        print("\n".join(help_lines()))
        return EXIT_OK
    if settings.flag("version"):
        from meshnet import __version__

        print(f"meshnet-init, version {__version__}")
        return EXIT_OK
    validate_choices(settings)
    form = settings.text("output", "text")
    place = _place(settings)
    printing = settings.flag("print-spec")  # and doing nothing, whatever else is said
    if settings.flag("cleanup-only") and not (printing or settings.flag("skip-rule-apply")):
        return _clean(settings, place, form)
    asked = _Asked(settings)
    if printing:
        from meshnet.spec.dump import to_yaml

        asked.understand(_facts(place))
        print(to_yaml(asked.spec), end="")
        return EXIT_OK
    data = _apply(asked, place, form)
    code = EXIT_OK
    if settings.flag("run-validation") and not settings.flag("dry-run"):
        data["validation"] = found = _validate(asked, place, form)
        code = EXIT_OK if found["redirected"] else NOT_VALIDATED
    if form == "json":
        _json(data)
    return code


class _Asked:
    """What is asked for, understood once the namespace's facts are known: while its rules are being read, if they are.

    The lists of ports are read and the compiler is loaded on one core, the tools read on another.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings

    def understand(self, facts: Facts) -> None:
        from meshnet.spec.dialects.istio import IdLookup, is_dual_stack, spec_from_options

        settings = self.settings
        profile: Profile = "meshnet" if settings.text("profile") == "meshnet" else "istio"
        families: Families = "auto"
        if profile == "istio":
            families = _families(facts, both=is_dual_stack(settings.options))
        directory = IdLookup(_user, _group)
        self.facts = facts
        self.spec: Spec = spec_from_options(settings.options, profile=profile, families=families, id_lookup=directory)
        if settings.text("connect-to") == "loopback":
            self.spec = _connecting_to_loopback(self.spec)

    def warn(self) -> None:
        """One line for each fault that the profile's rules are known to have for this."""
        if self.spec.profile != "istio":
            return
        from meshnet.compiler.istio.known_bugs import known_bug_warnings

        for line in known_bug_warnings(self.spec):
            _say(f"warning: {line}")
        if self.spec.dns.capture == "resolvers" and not (self.spec.dns.resolvers or self.facts.resolvers):
            _say(
                f"warning: {self.facts.resolvers_from} names no resolver, so no DNS is captured; --capture-all-dns does"
            )


def _connecting_to_loopback(spec: Spec) -> Spec:
    """Return the spec of an application that listens on localhost only. SpecError."""
    from meshnet.model.errors import SpecError
    from meshnet.model.value import replace
    from meshnet.spec.check import find_conflicts

    changed = replace(spec, inbound=replace(spec.inbound, connect_to="loopback"))
    if problems := [f"--connect-to: {item.path}: {item.message}: {item.hint}" for item in find_conflicts(changed)]:
        raise SpecError(problems)
    return changed


def _apply(asked: _Asked, place: NamespaceRef, form: str) -> dict[str, Any]:
    settings = asked.settings
    dry, traced = settings.flag("dry-run"), settings.flag("iptables-trace-logging")
    blind = dry and bool(missing_capabilities(("CAP_NET_ADMIN",)))
    if settings.flag("skip-rule-apply") or blind:
        asked.understand(_facts(place))
        if settings.flag("skip-rule-apply"):
            return {"profile": asked.spec.profile}
        asked.warn()
        _say("note: not permitted to look at what is there; this is what an empty namespace would get")
        return {"profile": asked.spec.profile} | _shown("iptables", _for_nothing(asked, traced), form)
    with _session(settings, place, asked) as session:
        asked.warn()
        if dry:
            changes = session.changes(asked.spec)
            _talk(session)
            said = _shown(session.backend, changes, form) | _about(session)
        else:
            receipt = session.apply(asked.spec, rewrite=settings.flag("force-apply"))
            said = _done(session, receipt.changes, form, f"applied, profile {asked.spec.profile}")
    return {"profile": asked.spec.profile} | said


def _for_nothing(asked: _Asked, traced: bool) -> ChangeSet:
    """The change set for a namespace that holds nothing."""
    from meshnet.compiler.pipeline import compile_spec
    from meshnet.model.plan import Observed
    from meshnet.reconciler.reconcile import reconcile
    from meshnet.render.plan import render

    facts = asked.facts
    if asked.spec.inbound.excludes_node:
        from meshnet.kernel.node import with_node_addresses

        facts = with_node_addresses(facts, None)
    plan = render(compile_spec(asked.spec, facts), _backend(asked.settings), traced=traced)
    return reconcile(plan, Observed())


def _clean(settings: Settings, place: NamespaceRef, form: str) -> int:
    with _session(settings, place) as session:
        if settings.flag("dry-run"):
            changes = session.removal_changes()
            _talk(session)
            data = _shown(session.backend, changes, form) | _about(session)
        else:
            data = _done(session, session.remove().changes, form, "removed")
    if form == "json":
        _json(data)
    return EXIT_OK


def _session(settings: Settings, place: NamespaceRef, asked: _Asked | None = None) -> Session:
    from meshnet.reconciler.session import Session

    backend = _backend(settings)
    traced = settings.flag("iptables-trace-logging")
    return Session(place, backend, adopting=True, traced=traced, on_facts=asked.understand if asked else None)


def _backend(settings: Settings) -> BackendOption:
    """As in the original, --native-nftables leaves nothing to choose between the variants of iptables."""
    return "nftables" if settings.flag("native-nftables") else BACKEND_BY_BINARY[settings.text("force-iptables-binary")]


def _shown(backend: str, changes: ChangeSet, form: str) -> dict[str, Any]:
    from meshnet.reconciler.changes import ToolInput, tool_inputs

    inputs = tool_inputs(backend, changes.steps)
    if form == "text":
        print("\n".join(map(str, inputs)).rstrip("\n") or "nothing to do")
    steps = [{name: getattr(item, name) for name in ToolInput.__match_args__} for item in inputs]
    return {"dry_run": True, "steps": steps, "differences": list(changes.differences)}


def _done(session: Session, changes: ChangeSet, form: str, verb: str) -> dict[str, Any]:
    _talk(session)
    count = len(changes.differences)
    if form == "text":
        said = f"{verb}: {count} change{'s' if count != 1 else ''}"
        print("nothing to do: already as it should be" if changes.empty else said)
    return {"changed": not changes.empty, "differences": list(changes.differences)} | _about(session)


def _about(session: Session) -> dict[str, Any]:
    return {"backend": session.backend, "reason": session.reason, "notices": session.notices}


def _talk(session: Session) -> None:
    _say(f"backend {session.backend}: {session.reason}")
    for notice in session.notices:
        _say(f"note: {notice}")


def _validate(asked: _Asked, place: NamespaceRef, form: str) -> dict[str, Any]:
    from meshnet.model.ports import parse_port
    from meshnet.probe.validation import validate

    settings, spec = asked.settings, asked.spec
    families = asked.facts.families if spec.families == "auto" else spec.families
    port, wait = (
        settings.read("iptables-probe-port", parse_port, PROBE_PORT),
        settings.read("probe-timeout", parse_duration, 5),
    )
    found = validate(place, spec, families, probe_port=port, wait=wait)
    for item in found.families:
        if not item.redirected:
            _say(f"validation failed, IPv{item.family}: {item.message}")
        elif form == "text":
            print(f"validated, IPv{item.family}: {item.message}")
    if not found.families:
        _say("note: nothing to validate: no call of the sidecar to its own pod is captured")
    if not found.redirected:
        _say(f"next: {NEXT}")
    outcomes = [
        {"family": item.family, "redirected": item.redirected, "message": item.message} for item in found.families
    ]
    return {"redirected": found.redirected, "families": outcomes}


def _place(settings: Settings) -> NamespaceRef:
    path = settings.text("network-namespace")
    if settings.flag("cni-mode") and not path:
        raise UsageError("--cni-mode (CNI_MODE) without --network-namespace (NETWORK_NAMESPACE): whose rules?")
    if not path:
        return CURRENT_NAMESPACE
    return NamespaceRef("path" if path.startswith("/") else "name", path)


def _facts(place: NamespaceRef) -> Facts:
    from meshnet.kernel.facts import gather_facts
    from meshnet.kernel.netns import open_namespace

    with open_namespace(place) as namespace, namespace.entered():
        return gather_facts(place)


def _families(facts: Facts, *, both: bool) -> Families:
    """The original's choice: IPv6 in a pod that has nothing else, or an address of each and the wish for both.

    A mesh has the wish for all of its pods. A proxy that wasn't told of IPv6 doesn't listen there, and whatever is led
    to it would be refused.
    """
    if facts.global_ipv6 and (both or not facts.global_ipv4):
        return (4, 6)
    if facts.global_ipv6:
        _say("note: IPv6 is left alone as there is an IPv4 address; --dual-stack (ISTIO_DUAL_STACK) captures both")
    return facts.families if both and not facts.global_ipv4 else (4,)


def _user(name: str) -> int | None:
    import pwd

    try:
        return pwd.getpwnam(name).pw_uid
    except KeyError:
        return None


def _group(name: str) -> int | None:
    import grp

    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return None


def _say(line: str) -> None:
    """A line on standard error, at once; nothing when nobody can be told."""
    if sys.stderr is None:
        return  # closed before we came; print would take standard output instead
    try:
        print(f"meshnet-init: {line}", file=sys.stderr, flush=True)
    except OSError:
        return  # nor can this be told


def _json(data: Any) -> None:
    import json

    print(json.dumps(data, indent=2))
