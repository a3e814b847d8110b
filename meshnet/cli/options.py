"""Arguments and options that several commands share."""

from __future__ import annotations

import click

import meshnet
from meshnet.cli import output

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, TypeVar

    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.lab.servers import ProxyKind

    F = TypeVar("F", bound=Callable[..., Any])

BACKENDS = ("auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables")


class Seconds(click.FloatRange):
    """A time of up to a year. ``nan`` passes any comparison with bounds, and no clock would ever come to it."""

    def __init__(self, least: float = 0) -> None:
        super().__init__(least, 366 * 86400)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        found = super().convert(value, param, ctx)
        if found != found:
            self.fail(f"{value} is no time.", param, ctx)
        return found


class Number(click.ParamType[int]):
    """A decimal or hexadecimal number of 32 bits."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        from meshnet.rules.parsing import UnknownSyntax, parse_number

        try:
            return value if isinstance(value, int) else parse_number(value)
        except UnknownSyntax:
            self.fail(f"{value} is not a number from 0 to 0xffffffff, such as 1337 or 0x539.", param, ctx)


class Groups(click.ParamType[tuple[int, ...]]):
    """Group ids with commas between them."""

    name = "groups"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, ...]:
        return (
            value
            if isinstance(value, tuple)
            else tuple(ID.convert(word, param, ctx) for word in value.split(",") if word)
        )


SECONDS = Seconds()
PORT = click.IntRange(1, 65535)
ID = click.IntRange(0, 4294967294)


def with_options(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


spec_argument = click.argument("spec", metavar="SPEC")
output_option = click.option(
    "-o",
    "--output",
    "output_format",
    type=click.Choice(["text", "json"]),
    default="text",
    help="Form of the answer on standard output.",
)
backend_option = click.option(
    "--backend",
    type=click.Choice(BACKENDS),
    default="auto",
    show_default=True,
    help="Who loads the rules; auto looks at what the namespace already uses.",
)
rules_backend_option = click.option(
    "--backend",
    type=click.Choice(BACKENDS),
    default="auto",
    help="Whose rules of a SPEC are followed: nftables', or those that all the others share.",
)
sidecar_option = click.option(
    "--sidecar",
    type=click.Choice(["envoy", "embedded"]),
    help="The proxy in the pod.  [default: envoy if it runs here]",
)


def once(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> str | None:
    """Return the only value. click would take the last of several, and the user wouldn't notice."""
    del context
    if len(values) > 1:
        raise meshnet.UsageError(
            f"--{option.name} is given {len(values)} times", hint="run the command for each of them"
        )
    return values[0] if values else None


netns_options = with_options(
    click.option(
        "--netns",
        multiple=True,
        callback=once,
        metavar="NAME|PATH",
        help="A namespace by the name that `ip netns` shows, or by path; without it the current one.",
    ),
    click.option(
        "--pid", type=click.IntRange(1, 4194304), help="The network namespace of this process.", metavar="PID"
    ),
)

packet_options = with_options(
    click.option("--in", "direction", flag_value="in", help="A packet that enters the pod (the default)."),
    click.option("--out", "direction", flag_value="out", help="A packet that a process of the pod sends."),
    click.option("--src", metavar="ADDRESS", help="Who sends; by default a client, or with --out as routed."),
    click.option("--dst", metavar="ADDRESS", help="To whom; by default the pod, or with --out a remote server."),
    click.option(
        "--dport", type=click.IntRange(0, 65535), help="The port; by default 80. ICMP: the type; an echo request."
    ),
    click.option("--sport", type=PORT, help="The sender's port; by default 40000, for trace a fresh one."),
    click.option("--proto", type=click.Choice(["tcp", "udp", "icmp"]), default="tcp", show_default=True),
    click.option("--iface", metavar="NAME", default="eth0", show_default=True, help="Where an incoming packet enters."),
    click.option("--uid", type=ID, help="The sender's uid; with --in the sidecar's."),
    click.option("--gid", type=ID, help="The sender's gid; with --in the sidecar's."),
    click.option("--groups", type=Groups(), metavar="GID,…", help="The sender's supplementary groups."),
    click.option("--mark", type=Number(), metavar="N", help="The mark that the sender sets, or that the packet has."),
    click.option(
        "--state",
        type=click.Choice(["NEW", "ESTABLISHED", "RELATED", "INVALID", "UNTRACKED"]),
        default="NEW",
        show_default=True,
        help="What conntrack makes of it.",
    ),
)
namespace_options = with_options(
    click.option(
        "--address", "addresses", multiple=True, metavar="[IFACE=]CIDR", help="An address of the pod; may be repeated."
    ),
    click.option("--route-localnet/--no-route-localnet", default=None, help="The sysctl of the pod's interfaces."),
    click.option("--no-policy-route", is_flag=True, help="No policy rule leads marked packets to a local route."),
)
pod_options = with_options(
    namespace_options,
    click.option("--src-valid-mark", is_flag=True, help="The sysctl: source checks look at the mark."),
    click.option("--forward/--no-forward", default=True, show_default=True, help="Whether the pod forwards packets."),
    click.option("--inbound-port", type=PORT, help="What counts as the inbound proxy; the spec's, or 15006."),
    click.option("--outbound-port", type=PORT, help="What counts as the outbound proxy; the spec's, or 15001."),
    click.option("--dns-port", type=PORT, help="What counts as the DNS proxy; the spec's, or 15053."),
    click.option(
        "--sidecar",
        type=click.Choice(["original-source", "passthrough", "loopback"]),
        help="How the sidecar calls the application: with the client's address, from 127.0.0.6, or at 127.0.0.1.",
    ),
    click.option("--sidecar-uid", type=ID, help="The sidecar's uid; with --in, --uid means the same."),
    click.option("--sidecar-gid", type=ID, help="The sidecar's gid; with --in, --gid means the same."),
    click.option(
        "--sidecar-mark", type=Number(), metavar="N", help="The mark on the sidecar's call to the application."
    ),
)
rules_options = with_options(
    click.option("--rules", metavar="FILE", help="Rules as iptables-save or nft list prints them; - is stdin."),
    click.option("--rules6", metavar="FILE", help="IPv6 rules as ip6tables-save prints them."),
)


def choose_sidecar(given: ProxyKind | None) -> ProxyKind:
    """Return the proxy that was asked for, or else the one that runs here."""
    if given:
        return given
    from meshnet.lab.servers import detect_sidecar

    found, problem = detect_sidecar()
    if problem:
        output.print_stderr(f"using meshnet's own proxy instead of Envoy: {problem}")
    return found


def pop_packet(options: dict[str, Any]) -> Packet:
    """Take the packet's options out of those of a command."""
    from meshnet.diagnosis.packet import Packet

    return Packet(**_taken(options, Packet.__match_args__))


def pop_pod_settings(options: dict[str, Any]) -> PodSettings:
    """Take the pod's options out of those of a command."""
    from meshnet.diagnosis.pod import PodSettings

    options["policy_route"] = not options.pop("no_policy_route")
    return PodSettings(**_taken(options, PodSettings.__match_args__))


def _taken(options: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    found = {name: options.pop(name) for name in names if name in options}
    return {name: word for name, word in found.items() if word is not None}
