"""``run``: a command whose only way to the network is a proxy."""

from __future__ import annotations

import click

from meshnet.cli import output
from meshnet.cli.options import PORT
from meshnet.model.errors import EXIT_OK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class Ports(click.ParamType[tuple[int, ...]]):
    """Port numbers with commas between them."""

    name = "ports"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, ...]:
        return tuple(PORT.convert(word.strip(), param, ctx) for word in value.split(","))


def file_name(context: click.Context, option: click.Parameter, value: str | None) -> str | None:
    """Refuse ``--log -- COMMAND``, which would write a file called ``--``."""
    if value is not None and value.startswith("--"):
        raise click.BadParameter("name a file, or - for standard error.", context, option)
    return value


@click.command(context_settings={"ignore_unknown_options": False, "allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGS]…")
@click.option(
    "--allow",
    multiple=True,
    metavar="HOSTS",
    help="Allow only these hosts: names, *.domain, addresses or blocks, each with an optional :port. May be repeated.",
)
@click.option("--deny", multiple=True, metavar="HOSTS", help="Refuse these hosts, whatever --allow says.")
@click.option(
    "--policy", metavar="FILE", help="More rules, one `allow HOSTS` or `deny HOSTS` a line. Read again when it changes."
)
@click.option("--proxy", metavar="URL", help="Connect through this proxy: http://, https:// or socks5://.")
@click.option(
    "--with",
    "transparent_proxy",
    metavar="COMMAND",
    help="Start a transparent proxy inside, such as 'mitmdump --mode transparent', and send all TCP through it.",
)
@click.option(
    "--ca",
    "authorities",
    metavar="FILE",
    help="Trust the certificate authorities in this file too, for example that of a proxy that decrypts TLS.",
)
@click.option("--udp", is_flag=True, help="Let UDP through as well, by the same rules. QUIC then works.")
@click.option(
    "--host-port",
    "host_ports",
    type=Ports(),
    multiple=True,
    metavar="PORTS",
    help="Let the command reach these ports of this host's 127.0.0.1. It has a 127.0.0.1 of its own otherwise.",
)
@click.option(
    "--log", metavar="FILE", callback=file_name, help="Write a line of JSON for each connection; - is standard error."
)
@click.option("--strict", is_flag=True, help="Exit with 1 if a connection was refused and the command didn't fail.")
@click.option("--summary", is_flag=True, help="Print a table of all connections at the end.")
@click.option("--print-spec", is_flag=True, help="Print the spec of the sandbox's rules, and do nothing.")
@click.option("--user", metavar="NAME", help="Run the command as this user. Only root can.")
def run(command: tuple[str, ...], print_spec: bool, **options: Any) -> int:
    """Run a command whose only way to the network is a proxy.

    The command gets a network of its own. TCP, IPv4 and IPv6, and DNS go through the proxy in this process; everything
    else is refused at once. It needs no root and changes nothing on this host. The command keeps its user, folder,
    terminal and exit code.

    \b
    Examples:
      meshnet run -- curl -s https://example.com/
      meshnet run --log - -- npm install
      meshnet run --allow 'registry.example.com, *.example.org:443' -- ./installer.sh
      meshnet run --proxy socks5://127.0.0.1:1080 -- ssh me@host
    """
    if print_spec:
        from meshnet.sandbox.rules import sandbox_spec
        from meshnet.spec.dump import to_yaml

        output.print_result(to_yaml(sandbox_spec((4, 6), udp=options["udp"])), "text")
        return EXIT_OK
    if not command:
        raise click.UsageError("Missing command. For example: meshnet run -- curl -s https://example.com/")
    from meshnet.sandbox.run import RunOptions, end_like
    from meshnet.sandbox.run import run as run_in_sandbox

    options["allow"] = options["allow"] or None
    options["host_ports"] = tuple(port for ports in options["host_ports"] for port in ports)
    return end_like(run_in_sandbox(command, RunOptions(**options)))
