"""``meshnet``: the group of commands. A command's module is loaded when the command is called."""

from __future__ import annotations

import sys

import click

from meshnet import __version__

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

COMMANDS = {
    "apply": (
        "meshnet.cli.namespace",
        "apply",
        "Load the rules of a spec into a network namespace.",
    ),
    "cni": (
        "meshnet.cli.cni",
        "cni",
        "Install the CNI plugin on a node or in a cluster, and repair pods that started without it.",
    ),
    "compare": ("meshnet.cli.compare", "compare", "Find a packet that two specs or rule sets treat differently."),
    "compile": ("meshnet.cli.program", "compile_command", "Print the rules of a spec without applying them."),
    "completion": ("meshnet.cli.completion", "completion", "Print a completion script for your shell."),
    "demo": ("meshnet.cli.demo", "demo", "Show which client address an application sees behind Envoy."),
    "diff": ("meshnet.cli.namespace", "diff", "Show the differences between a spec and a network namespace."),
    "doctor": (
        "meshnet.cli.doctor",
        "doctor",
        "Find out why a pod isn't reachable, or why its traffic bypasses the proxy.",
    ),
    "envoy": ("meshnet.cli.envoy", "envoy", "Print an Envoy configuration for a spec, or an EnvoyFilter for Istio."),
    "explain": (
        "meshnet.cli.explain",
        "explain",
        "Explain what happens to a packet, rule by rule, for a spec or for saved rules.",
    ),
    "lab": (
        "meshnet.cli.lab",
        "lab",
        "Reproduce bugs around the client's address with real servers, and show what solves them.",
    ),
    "init-container": ("meshnet.cli.cni", "init_container", "Print an init container that loads the rules of a spec."),
    "remove": ("meshnet.cli.namespace", "remove", "Remove everything meshnet added to a namespace."),
    "run": ("meshnet.cli.run", "run", "Run a command whose only way to the network is a proxy."),
    "schema": ("meshnet.cli.program", "schema", "Print the JSON Schema of a spec."),
    "sidecar": ("meshnet.cli.sidecar", "sidecar", "Run the embedded transparent proxy for a spec."),
    "trace": (
        "meshnet.cli.trace",
        "trace",
        "Send a packet, and show its path through the rules next to the predicted one.",
    ),
    "verify": ("meshnet.cli.verify", "verify", "Check with real packets that a namespace does what a spec says."),
}

EXIT_CODES = """\b
Exit codes:
  0  everything is fine
  1  a problem was found: a difference, a packet that arrived elsewhere, a finding of doctor
  2  wrong command line or spec
  3  the kernel or a tool refused
  4  not permitted, or not supported here"""


class Commands(click.Group):
    """Knows the names and one-line helps without importing what is behind them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        from importlib import import_module

        module, name, _ = COMMANDS[cmd_name]
        command: click.Command = getattr(import_module(module), name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, COMMANDS[name][2]) for name in sorted(COMMANDS)])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] not in COMMANDS and not args[0].startswith("-"):
            from difflib import get_close_matches

            near = get_close_matches(args[0], COMMANDS, 1)
            meant = f" Did you mean {near[0]}?" if near else ""
            raise click.UsageError(f"No such command: {args[0]}.{meant}", ctx)
        return super().resolve_command(ctx, args)


@click.group(
    cls=Commands,
    epilog=EXIT_CODES,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, "-V", "--version", prog_name="meshnet")
def meshnet() -> None:
    """Transparent traffic interception on Linux: compile a spec to netfilter rules and policy routes, apply them to a
    network namespace, and prove with packets that they do what the spec says."""


def run(arguments: list[str] | None = None) -> None:
    """The console script: every way to fail ends in a line and an exit code, none in a traceback."""
    sys.exit(call(arguments))


def call(arguments: list[str] | None = None) -> int:
    """Run a command line and return its exit code."""
    from meshnet.cli import output
    from meshnet.model.errors import EXIT_FAILED, EXIT_USAGE, MeshnetError

    words = sys.argv[1:] if arguments is None else arguments
    try:
        code: Any = meshnet.main(words, prog_name="meshnet", standalone_mode=False)
        return code if isinstance(code, int) else 0
    except click.exceptions.NoArgsIsHelpError as error:
        output.print_stderr(error.format_message())
        return EXIT_USAGE
    except click.ClickException as error:
        error.show()
        return EXIT_USAGE
    except MeshnetError as error:
        output.print_error(error, _form(words))
        return error.exit_code
    except (KeyboardInterrupt, click.exceptions.Abort):
        output.print_stderr("meshnet: interrupted")
        return 130
    except SystemExit:
        return 0  # click's way to end when the reader of our output went away; it raises this for nothing else here
    except BrokenPipeError:
        # The reader of our output went away (`meshnet compile … | head`): nobody is left to tell.
        sys.stderr.close()
        return 0
    except OSError as error:
        output.print_stderr(f"meshnet: {error}")
        return EXIT_FAILED


def _form(words: list[str]) -> str:
    """Whether the answer was wanted as JSON, also when the command line was never parsed to its end."""
    wanted = any(
        word in ("-ojson", "--output=json") or (word in ("-o", "--output") and words[place + 1 : place + 2] == ["json"])
        for place, word in enumerate(words)
    )
    return "json" if wanted else "text"
