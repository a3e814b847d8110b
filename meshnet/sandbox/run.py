"""``meshnet run``: a command in a sandbox, with its rules, its record and its way out."""

from __future__ import annotations

import os
import pwd
import signal

from meshnet.model.errors import EXIT_NEGATIVE, UsageError
from meshnet.model.text import printable
from meshnet.model.value import replace, value
from meshnet.sandbox import trust
from meshnet.sandbox.access import access_rules, read_rules
from meshnet.sandbox.enter import Sandbox
from meshnet.sandbox.isolation import can_map_all_ids
from meshnet.sandbox.journal import Journal, tell
from meshnet.sandbox.policy import PolicyFile
from meshnet.sandbox.proxy_address import read_proxy
from meshnet.sandbox.rules import OWN_PORTS
from meshnet.sandbox.supervisor import run_command

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.sandbox.access import AccessRules
    from meshnet.sandbox.proxy_address import ProxyAddress
    from meshnet.sandbox.supervisor import Serve
    from meshnet.sidecar.record import RecordWriter

PROXY_VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "ftp_proxy", "no_proxy")
"""They would have a program connect to another proxy, so that no rule sees where it wants to go."""


@value
class RunOptions:
    """What may be reached, how, and what is written about it.

    Everything is allowed if ``allow`` is None. ``transparent_proxy`` is a command line. ``strict`` has a refusal count
    as a failure of the command. ``user`` is a name or number, for root alone.
    """

    allow: tuple[str, ...] | None = None
    deny: tuple[str, ...] = ()
    policy: str | None = None
    proxy: str | None = None
    transparent_proxy: str | None = None
    authorities: str | None = None
    udp: bool = False
    host_ports: tuple[int, ...] = ()
    log: str | None = None
    summary: bool = False
    strict: bool = False
    user: str | None = None


def run(command: tuple[str, ...], options: RunOptions) -> int:
    """Run a command whose only way to the network is this process; return its exit status, or minus a signal.

    MeshnetError.
    """
    proxy = read_proxy(options.proxy) if options.proxy is not None else None
    if proxy is not None and options.udp:
        raise UsageError("--udp and --proxy exclude each other", hint="UDP would go around the proxy")
    rules = _rules(options)
    sandbox = _sandbox(options)
    variables = {name: word for name, word in os.environ.items() if name.lower() not in PROXY_VARIABLES}
    if options.authorities is not None:
        variables |= dict.fromkeys(trust.VARIABLES, trust.system_bundle())
    writer = _open_log(options.log) if options.log is not None else None
    ignored = [name for name in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy") if os.environ.get(name)]
    journal = Journal(writer, show_summary=options.summary, unused_proxy=ignored[0] if ignored and not proxy else "")
    transparent = bool(sandbox.transparent_proxy)
    try:
        code = run_command(
            sandbox, command, variables, lambda: _load_proxy(rules, proxy, journal, transparent=transparent)
        )
    finally:
        journal.finish()
    return EXIT_NEGATIVE if options.strict and journal.has_refused and code == 0 else code


def end_like(code: int) -> int:
    """Return an exit status of ``run``, or end by the signal that it stands for.

    So a shell that runs a script learns that Ctrl-C was meant for the script as well.
    """
    if code < 0:
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
        if -code not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    return code


def _rules(options: RunOptions) -> Callable[[], AccessRules]:
    allow = tuple(rule for text in options.allow or () for rule in read_rules(text, "--allow"))
    deny = tuple(rule for text in options.deny for rule in read_rules(text, "--deny"))
    if options.policy is not None:
        return PolicyFile(options.policy, lambda error: tell(error.message), allow, deny).rules
    fixed = access_rules(allow, deny, restricted=options.allow is not None)
    return lambda: fixed


def _sandbox(options: RunOptions) -> Sandbox:
    if reserved := OWN_PORTS & set(options.host_ports):
        raise UsageError(f"--host-port {min(reserved)}: meshnet run uses this port itself")
    sandbox = Sandbox(
        os.geteuid(),
        os.getegid(),
        privileged=can_map_all_ids(),
        udp=options.udp,
        host_ports=options.host_ports,
        transparent_proxy=_words(options.transparent_proxy or ""),
        authorities=options.authorities and os.path.abspath(options.authorities),
    )
    if options.user is None:
        return sandbox
    if not sandbox.privileged:
        raise UsageError("--user is for root", hint=f"sudo meshnet run --user {options.user} -- COMMAND")
    try:
        account = pwd.getpwuid(int(options.user)) if options.user.isdecimal() else pwd.getpwnam(options.user)
    except (KeyError, OverflowError):
        raise UsageError(f"there is no user {printable(options.user)}") from None
    groups = tuple(os.getgrouplist(account.pw_name, account.pw_gid))
    return replace(sandbox, uid=account.pw_uid, gid=account.pw_gid, groups=groups)


def _open_log(path: str) -> RecordWriter:
    from meshnet.sidecar.record import RecordWriter

    try:
        return RecordWriter(path)
    except OSError as error:
        raise UsageError(f"--log: can't open {printable(path)}: {error.strerror}") from error


def _words(command: str) -> tuple[str, ...]:
    """The words of a command line, as a shell splits them. UsageError."""
    if not command:
        return ()
    from shlex import split

    try:
        program, *arguments = split(command)
        return os.path.expanduser(program), *arguments
    except ValueError as error:
        raise UsageError(f"--with {printable(command)}: {error}".lower()) from error


def _load_proxy(
    rules: Callable[[], AccessRules], proxy: ProxyAddress | None, journal: Journal, *, transparent: bool
) -> Serve:
    from meshnet.sandbox.service import serve

    return lambda sockets: serve(sockets, rules, proxy, journal.add, behind_transparent_proxy=transparent)
