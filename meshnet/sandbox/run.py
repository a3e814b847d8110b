"""``meshnet run``: validate the options, run the command in a sandbox, and report its connections."""

from __future__ import annotations

import os
import pwd
import resource
import shlex
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from typing import TYPE_CHECKING

from meshnet.core.model.errors import EXIT_NEGATIVE, UsageError
from meshnet.core.model.proxy_address import ProxyAddress, parse_proxy_url
from meshnet.core.model.resolver_address import parse_resolver_flag
from meshnet.core.model.text import printable
from meshnet.proxy.connection_log import RecordWriter
from meshnet.proxy.events.advice import FlagAdvice
from meshnet.proxy.policy.access import AccessRules, Rule, build_access_rules, parse_rules
from meshnet.proxy.policy.file import PolicyFile
from meshnet.proxy.policy.rule_warnings import DNS_PORT, rule_warnings
from meshnet.sandbox.journal import Journal
from meshnet.sandbox.launch import trust
from meshnet.sandbox.launch.enter import Sandbox
from meshnet.sandbox.launch.isolation import can_map_other_users
from meshnet.sandbox.launch.rules import RESERVED_PORTS
from meshnet.sandbox.launch.supervisor import Serve, run_command
from meshnet.sandbox.notices import flush_notices, print_notice

if TYPE_CHECKING:
    from meshnet.proxy.events.learning import LearnedPolicy

MAX_RULE_WARNINGS = 20

PROXY_VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "ftp_proxy", "no_proxy")
"""Removed from the command's environment. A program that used them would hide its destinations from the rules."""


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options of ``meshnet run``.

    ``allow=None`` allows every host. ``transparent_proxy`` is the command line from ``--with``. ``strict`` makes a
    refused connection fail the run. ``user`` is a user name or uid, and requires root. With ``reports_packets``,
    what the kernel refuses is an event too.
    """

    allow: tuple[str, ...] | None = None
    deny: tuple[str, ...] = ()
    policy: str | None = None
    proxy: str | None = None
    transparent_proxy: str | None = None
    ca_file: str | None = None
    udp: bool = False
    host_ports: tuple[int, ...] = ()
    log: str | None = None
    summary: bool = False
    strict: bool = False
    user: str | None = None
    resolver: str | None = None
    learn: str | None = None
    reports_packets: bool = False


def run(command: tuple[str, ...], options: RunOptions) -> int:
    """Run a command in a sandbox, with this process as its proxy. Return its exit code, or -N if signal N killed it.

    Raises MeshnetError if an option is invalid or the sandbox cannot be created.
    """
    upstream_proxy = parse_proxy_url(options.proxy) if options.proxy is not None else None
    if upstream_proxy is not None and options.udp:
        raise UsageError(
            "--udp cannot be used with --proxy, because UDP would bypass the proxy",
            hint="remove one of the two options",
        )
    resolver = parse_resolver_flag(options.resolver, has_proxy=upstream_proxy is not None)
    get_access_rules = _rules_provider(options)
    sandbox = _sandbox_settings(options)
    for warning in _option_warnings(options):
        print_notice(f"warning: {warning}")
    environment = {name: text for name, text in os.environ.items() if name.lower() not in PROXY_VARIABLES}
    if options.ca_file is not None:
        environment |= dict.fromkeys(trust.CA_VARIABLES, trust.system_bundle_path())
    advice = FlagAdvice(get_access_rules, options.policy)
    learned = None if options.learn is None else _open_learned(options.learn, options, advice)
    log_writer = _open_log(options.log) if options.log is not None else None
    proxy_variables = [
        name for name in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy") if os.environ.get(name)
    ]
    journal = Journal(
        log_writer,
        show_summary=options.summary,
        ignored_proxy_variable=proxy_variables[0] if proxy_variables and not upstream_proxy else "",
        advise=advice.advise,
    )
    try:
        exit_code = run_command(
            sandbox,
            command,
            environment,
            lambda: _load_proxy(get_access_rules, upstream_proxy, resolver, journal, learned, options),
        )
    finally:
        journal.finish()
        is_saved = learned is None or learned.finish()
        flush_notices()
    if options.strict and journal.has_refusals and exit_code == 0:
        return EXIT_NEGATIVE  # status 1: the command succeeded, but it tried to reach a forbidden host
    if (journal.has_lost_data or not is_saved) and exit_code == 0:
        return EXIT_NEGATIVE
    return exit_code


def propagate_exit(code: int) -> int:
    """Return ``code`` if it is an exit code. If it is -N, kill this process with signal N, without a core dump.

    This makes meshnet end the same way as the command did. A calling shell script relies on that to stop on Ctrl-C.
    """
    if code < 0:
        signum = -code
        _, hard_limit = resource.getrlimit(resource.RLIMIT_CORE)
        resource.setrlimit(resource.RLIMIT_CORE, (0, hard_limit))
        if signum not in (signal.SIGKILL, signal.SIGSTOP):
            signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)
    return code


def _rules_provider(options: RunOptions) -> Callable[[], AccessRules]:
    """Return a function that gives the active access rules. With ``--policy`` they can change during the run."""
    allow = tuple(rule for text in options.allow or () for rule in parse_rules(text, "--allow"))
    deny = tuple(rule for text in options.deny for rule in parse_rules(text, "--deny"))
    default_deny = options.allow is not None or options.policy is not None
    previous_warnings: set[str] = set()

    def warn(allow: Sequence[Rule], deny: Sequence[Rule]) -> None:
        nonlocal previous_warnings
        warnings = list(
            rule_warnings(allow, deny, options.host_ports, default_deny=default_deny, has_proxy=bool(options.proxy))
        )
        new_warnings = [line for line in warnings if line not in previous_warnings]
        previous_warnings = set(warnings)
        for line in new_warnings[:MAX_RULE_WARNINGS]:
            print_notice(f"warning: {line}")
        if len(new_warnings) > MAX_RULE_WARNINGS:
            print_notice(f"warning: {len(new_warnings) - MAX_RULE_WARNINGS} more rules have no effect")

    if options.policy is not None:
        return PolicyFile(options.policy, lambda error: print_notice(error.message), allow, deny, warn).rules
    rules = build_access_rules(allow, deny, default_deny=default_deny)
    warn(allow, deny)
    return lambda: rules


def _option_warnings(options: RunOptions) -> Iterator[str]:
    if options.udp and options.transparent_proxy:
        yield "--udp has no effect on the command, only on the --with proxy; remove --with to forward the command's UDP"
    if options.transparent_proxy == "":
        yield "--with has no effect, because it is empty; pass the command that starts the proxy"
    if options.strict and options.allow is None and not options.deny and options.policy is None:
        yield "--strict has no effect without rules; add --allow, --deny or --policy"
    if DNS_PORT in options.host_ports:
        yield "--host-port 53 has no effect: the sandbox answers all DNS queries itself; use another port"


def _sandbox_settings(options: RunOptions) -> Sandbox:
    """Return the sandbox settings for the options. Raises UsageError if an option is invalid."""
    if reserved := RESERVED_PORTS & set(options.host_ports):
        raise UsageError(
            f"--host-port {min(reserved)}: this port is reserved for the sandbox's own proxy",
            hint="move the service to another port",
        )
    sandbox = Sandbox(
        os.geteuid(),
        os.getegid(),
        privileged=can_map_other_users(),
        udp=options.udp,
        reports_packets=options.reports_packets,
        host_ports=options.host_ports,
        transparent_proxy=_split_command(options.transparent_proxy or ""),
        ca_file=options.ca_file and os.path.abspath(options.ca_file),
    )
    if options.user is None:
        return sandbox
    if not sandbox.privileged:
        raise UsageError(
            "--user requires root with CAP_SYS_ADMIN, CAP_SETUID and CAP_SETGID",
            hint=f"run: sudo meshnet run --user {options.user} -- COMMAND",
        )
    try:
        account = pwd.getpwuid(int(options.user)) if options.user.isdecimal() else pwd.getpwnam(options.user)
    except (KeyError, OverflowError):
        raise UsageError(f"--user: unknown user {printable(options.user)}") from None
    groups = tuple(os.getgrouplist(account.pw_name, account.pw_gid))
    return replace(sandbox, uid=account.pw_uid, gid=account.pw_gid, groups=groups)


def _open_learned(path: str, options: RunOptions, advice: FlagAdvice) -> LearnedPolicy:
    from meshnet.proxy.events.learning import LearnedPolicy

    has_allowlist = options.allow is not None or options.policy is not None
    others = {"--policy": options.policy, "--log": options.log}
    return LearnedPolicy(path, print_notice, advice.is_undecided if has_allowlist else None, others)


def _open_log(path: str) -> RecordWriter:
    try:
        return RecordWriter(path)
    except OSError as error:
        raise UsageError(f"--log: cannot open {printable(path)}: {error.strerror}") from error


def _split_command(command: str) -> tuple[str, ...]:
    """Split a command line like a shell, and expand ``~`` in the program's path. Raises UsageError if it is invalid."""
    if not command:
        return ()
    if command.isspace():
        raise UsageError(
            "option --with has an empty value",
            hint="pass the command that starts the proxy, such as 'mitmdump --mode transparent'",
        )
    try:
        program, *arguments = shlex.split(command)
        return os.path.expanduser(program), *arguments
    except ValueError as error:
        raise UsageError(f"cannot parse the --with command `{printable(command)}`: {str(error).lower()}") from error


def _load_proxy(
    get_rules: Callable[[], AccessRules],
    upstream_proxy: ProxyAddress | None,
    resolver: str | None,
    journal: Journal,
    learned: LearnedPolicy | None,
    options: RunOptions,
) -> Serve:
    """Import meshnet's built-in proxy, which is slow to load, and return a function that runs it."""
    from meshnet.proxy.events.stream import EventStream
    from meshnet.sandbox.service import serve

    events = EventStream(journal.add)
    events.on_lost = journal.count_lost
    if learned is not None:
        events.refusals = events.destinations = learned.add
    if options.udp:
        import_module("meshnet.proxy.udp.forwarder")
    if options.reports_packets:
        import_module("meshnet.sandbox.kernel_refusals")
    if upstream_proxy is not None and upstream_proxy.scheme != "socks5":
        import_module("meshnet.proxy.upstream.plain_http")  # nothing may be imported once the command runs
    return lambda sockets: serve(
        sockets,
        get_rules,
        upstream_proxy,
        events,
        behind_transparent_proxy=bool(_split_command(options.transparent_proxy or "")),
        periodic=[learned.save_if_due] if learned else [],
        on_proxy_failure=journal.add_proxy_failure,
        resolver=resolver,
        notify=print_notice,
    )
