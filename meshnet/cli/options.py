"""Arguments and options that several commands share."""

from __future__ import annotations

import functools
import grp
import pwd
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

import meshnet
from meshnet.cli import output

if TYPE_CHECKING:
    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.lab.testbed.servers import ProxyKind

F = TypeVar("F", bound=Callable[..., Any])

BACKENDS = ("auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables")


class Seconds(click.FloatRange):
    """A duration in seconds, up to one year."""

    def __init__(self, minimum: float = 0) -> None:
        super().__init__(minimum, 366 * 86400)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        seconds = super().convert(value, param, ctx)
        is_nan = seconds != seconds
        if is_nan:  # click's range check lets "nan" through
            self.fail(f"{value} is not a valid number of seconds.", param, ctx)
        return seconds


class Number(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.1
    """An unsigned 32-bit number, in decimal or hexadecimal."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        from meshnet.core.rules.parsing import UnknownSyntax, parse_number

        try:
            return value if isinstance(value, int) else parse_number(value)
        except UnknownSyntax:
            self.fail(f"{value} is not a number from 0 to 0xffffffff, such as 1337 or 0x539.", param, ctx)


class Groups(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.1
    """A comma-separated list of groups."""

    name = "groups"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, ...]:
        if isinstance(value, tuple):
            return value
        return tuple(GROUP.convert(group, param, ctx) for group in value.split(",") if group)


class NamedRange(click.IntRange):
    """An integer range that help and error messages call by a name, such as "port"."""

    def __init__(self, name: str, minimum: int, maximum: int) -> None:
        super().__init__(minimum, maximum)
        self.name = name


SECONDS = Seconds()
PORT = NamedRange("port", 1, 65535)
ID = NamedRange("ID", 0, 4294967294)


class Account(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.1
    """A user or a group, by id or by its name on this machine."""

    name = "ID|NAME"

    def __init__(self, kind: str, look_up: Callable[[str], int]) -> None:
        self._kind = kind
        self._look_up = look_up

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int) or value.lstrip("-").isdecimal():
            return int(ID.convert(value, param, ctx))
        try:
            return self._look_up(value)
        except (KeyError, ValueError):
            self.fail(f"{value!r} is not a valid ID. This machine has no {self._kind} of that name.", param, ctx)


USER = Account("user", lambda name: pwd.getpwnam(name).pw_uid)
GROUP = Account("group", lambda name: grp.getgrnam(name).gr_gid)


def with_options(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine several click options into one decorator, keeping their order in ``--help``."""

    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


spec_argument = click.argument("spec", metavar="SPEC")
optional_spec_argument = click.argument("spec", metavar="[SPEC]", required=False)
output_option = click.option(
    "-o",
    "--output",
    "output_format",
    type=click.Choice(["text", "json"]),
    default="text",
    help="Output format.",
)
backend_option = click.option(
    "--backend",
    type=click.Choice(BACKENDS),
    default="auto",
    show_default=True,
    help="Backend that loads the rules. 'auto' prefers the one that the namespace already uses.",
)
rules_backend_option = click.option(
    "--backend",
    type=click.Choice(BACKENDS),
    default="auto",
    help="Backend to compile SPEC for. All backends except nftables produce the same rules.",
)
sidecar_option = click.option(
    "--sidecar",
    type=click.Choice(["envoy", "embedded"]),
    help="Proxy to run in the pod.  [default: envoy if available]",
)
access_options = with_options(
    click.option(
        "--allow",
        multiple=True,
        metavar="HOSTS",
        help="Allow only these hosts: a comma-separated list of names, *.domain patterns, IP addresses, CIDRs "
        "or `private`, each with an optional :port. Can be repeated.",
    ),
    click.option(
        "--deny", multiple=True, metavar="HOSTS", help="Refuse connections to these hosts. Overrides --allow."
    ),
    click.option(
        "--policy",
        metavar="FILE",
        help="Read rules from FILE, one `allow HOSTS` or `deny HOSTS` per line. The file is reloaded when it changes.",
    ),
)


def reject_repeated(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> str | None:
    """Return an option's single value, or None if it is unset. Raises UsageError if the option was repeated.

    Without this check, click would silently use the last value.
    """
    del context
    if len(values) > 1:
        raise meshnet.UsageError(
            f"--{option.name} can only be used once, but was given {len(values)} times",
            hint="run the command separately for each value",
        )
    return values[0] if values else None


def _container_as_pid(command: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(command)
    def run(container: str | None, **options: Any) -> Any:
        if container is not None:
            from meshnet.api.inputs import with_container

            options["pid"] = with_container(options["netns"], options["pid"], container)
        return command(**options)

    return run


netns_options = with_options(
    click.option(
        "--netns",
        multiple=True,
        callback=reject_repeated,
        metavar="NAME|PATH",
        help="Network namespace, as a name from `ip netns` or a path.  [default: the current namespace]",
    ),
    click.option(
        "--pid", type=NamedRange("PID", 1, 4194304), help="Use the network namespace of this process.", metavar="PID"
    ),
    click.option(
        "--container",
        multiple=True,
        callback=reject_repeated,
        metavar="NAME",
        help="Use the network namespace of this Docker or podman container, by name, id or Compose service.",
    ),
    _container_as_pid,
)

packet_options = with_options(
    click.option(
        "--in", "direction", flag_value="in", help="The packet is inbound: it arrives on an interface (default)."
    ),
    click.option("--out", "direction", flag_value="out", help="The packet is outbound: a local process sends it."),
    click.option(
        "--from",
        "--src",
        "src",
        metavar="CLIENT",
        help="Source address, or a local user, which implies --out.  "
        "[default: a remote client for --in, a local one for --out]",
    ),
    click.option(
        "--to",
        "--dst",
        "dst",
        metavar="HOST[:PORT]",
        help="Destination address, or for explain a name.  [default: a local one for --in, a remote server for --out]",
    ),
    click.option(
        "--dport",
        type=NamedRange("port", 0, 65535),
        help="Destination port, or ICMP type.  [default: 80, or echo request]",
    ),
    click.option("--sport", type=PORT, help="Source port.  [default: 40000; random for trace]"),
    click.option("--udp", is_flag=True, help="The packet is UDP. Short for --proto udp."),
    click.option(
        "--proto", type=click.Choice(["tcp", "udp", "icmp"]), default="tcp", show_default=True, help="Protocol."
    ),
    click.option(
        "--iface",
        metavar="NAME",
        default="eth0",
        show_default=True,
        help="Interface that an inbound packet arrives on.",
    ),
    click.option("--uid", type=USER, help="User of the sending process (for --out) or of the sidecar (for --in)."),
    click.option("--gid", type=GROUP, help="Group of the sending process (for --out) or of the sidecar (for --in)."),
    click.option("--groups", type=Groups(), metavar="GID,…", help="Supplementary groups of the sending process."),
    click.option("--mark", type=Number(), metavar="N", help="Initial packet mark (fwmark)."),
    click.option(
        "--state",
        type=click.Choice(["NEW", "ESTABLISHED", "RELATED", "INVALID", "UNTRACKED"]),
        default="NEW",
        show_default=True,
        help="Conntrack state of the packet.",
    ),
)
pod_routing_options = with_options(
    click.option(
        "--address", "addresses", multiple=True, metavar="[IFACE=]CIDR", help="Local address. Can be repeated."
    ),
    click.option(
        "--route-localnet/--no-route-localnet", default=None, help="Assume that the route_localnet sysctl is on or off."
    ),
    click.option(
        "--no-policy-route",
        is_flag=True,
        help="Assume that no policy rule routes marked packets to the loopback interface.",
    ),
)
pod_options = with_options(
    pod_routing_options,
    click.option(
        "--src-valid-mark",
        is_flag=True,
        help="Assume that the src_valid_mark sysctl is on (reverse path filtering uses the mark).",
    ),
    click.option("--forward/--no-forward", default=True, show_default=True, help="Whether packets are forwarded."),
    click.option("--inbound-port", type=PORT, help="Inbound proxy port.  [default: from the spec or the rules]"),
    click.option("--outbound-port", type=PORT, help="Outbound proxy port.  [default: from the spec or the rules]"),
    click.option("--dns-port", type=PORT, help="DNS proxy port.  [default: from the spec or the rules]"),
    click.option(
        "--sidecar",
        type=click.Choice(["original-source", "passthrough", "loopback"]),
        help="How the sidecar connects to the application: from the client's address (original-source), "
        "from the passthrough address (passthrough), or to 127.0.0.1 (loopback).",
    ),
    click.option("--sidecar-uid", type=USER, help="User of the sidecar. Same as --uid for inbound packets."),
    click.option("--sidecar-gid", type=GROUP, help="Group of the sidecar. Same as --gid for inbound packets."),
    click.option(
        "--sidecar-mark",
        type=Number(),
        metavar="N",
        help="Mark that the sidecar sets on its connection to the application.",
    ),
)
rules_options = with_options(
    click.option("--rules", metavar="FILE", help="File with iptables-save or `nft list` output, or - for stdin."),
    click.option("--rules6", metavar="FILE", help="File with ip6tables-save output."),
)


def choose_sidecar(requested: ProxyKind | None) -> ProxyKind:
    """Return the requested proxy. The default is Envoy if it is available, and otherwise the embedded proxy."""
    if requested:
        return requested
    from meshnet.lab.testbed.servers import detect_sidecar

    sidecar, problem = detect_sidecar()
    if problem:
        output.print_stderr(f"using meshnet's own proxy instead of Envoy: {problem}")
    return sidecar


pod_manifest_option = click.option("--pod", metavar="FILE", help="Take the spec from a Pod manifest instead of SPEC.")


def pop_packet(options: dict[str, Any]) -> Packet:
    """Remove the packet options from ``options`` and return them as a Packet."""
    from meshnet.diagnosis.packet import Packet

    field_names = Packet.__match_args__
    return Packet(**_pop_options(options, field_names))


def pop_pod_settings(options: dict[str, Any]) -> PodSettings:
    """Remove the pod options from ``options`` and return them as PodSettings."""
    from meshnet.diagnosis.pod import PodSettings

    options["policy_route"] = not options.pop("no_policy_route")
    field_names = PodSettings.__match_args__
    return PodSettings(**_pop_options(options, field_names))


def _pop_options(options: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    """Remove ``names`` from ``options``, and return the removed entries whose value is not None."""
    popped = {name: options.pop(name) for name in names if name in options}
    return {name: value for name, value in popped.items() if value is not None}
