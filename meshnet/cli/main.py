"""The top-level ``meshnet`` command. Each subcommand's module is imported only when that subcommand runs."""

from __future__ import annotations

import gc
import sys
from collections.abc import Collection
from importlib import import_module
from typing import Any

import click

from meshnet import __version__
from meshnet.cli import output
from meshnet.cli.deprecated_flags import add_deprecated_flags
from meshnet.cli.help import HelpContext
from meshnet.core.model.errors import EXIT_FAILED, EXIT_USAGE, MeshnetError, ToolError, describe_error

# job: {command name: (module in meshnet.cli.commands, function, one-line help)}
JOBS = {
    "Find out what happens": {
        "doctor": ("doctor", "doctor", "Map a host's or pod's traffic, and find what breaks it."),
        "status": ("status", "status", "Show the applied specs, and whether they still work."),
        "explain": ("explain", "explain", "Follow one packet through a spec, saved or live rules."),
        "trace": ("trace", "trace", "Send a packet, and show its real and its predicted path."),
        "compare": ("compare", "compare", "Find a packet that two rule sets treat differently."),
    },
    "Do a whole job, without a spec": {
        "up": ("up", "up", "Proxy a user, container or LAN, or limit its domains."),
        "unwrap": ("unwrap", "unwrap", "Turn a PROXY protocol header into the source address."),
        "run": ("run", "run", "Force all traffic of a command through a proxy."),
    },
    "Apply a spec": {
        "compile": ("compile", "compile_command", "Print the rules of a spec without applying them."),
        "diff": ("apply", "diff", "Show what apply would change."),
        "apply": ("apply", "apply", "Load the rules of a spec, here or in another namespace."),
        "confirm": ("confirm", "confirm", "Keep a change that would otherwise be rolled back."),
        "verify": ("verify", "verify", "Check with test packets that the rules match the specs."),
        "watch": ("watch", "watch", "Restore the applied specs whenever the host changes."),
        "systemd": ("systemd", "systemd", "Print a unit that applies specs at boot, and watches."),
        "remove": ("apply", "remove", "Remove one spec, or everything that meshnet added."),
    },
    "Run a proxy for a spec": {
        "sidecar": ("sidecar", "sidecar", "Run the embedded transparent proxy."),
        "envoy": ("envoy", "envoy", "Print an Envoy configuration, or an EnvoyFilter for Istio."),
    },
    "Kubernetes": {
        "inject": ("inject", "inject", "Add the proxy to the workloads in a manifest."),
        "init-container": ("cni", "init_container", "Print an init container that loads the rules of a spec."),
        "cni": ("cni", "cni", "Install the CNI plugin, and repair pods that lack rules."),
    },
    "Try things out, in temporary namespaces": {
        "demo": ("demo", "demo", "Show which address an application sees behind Envoy."),
        "lab": ("lab", "lab", "Reproduce problems and their fixes with real servers."),
    },
    "Set up your tools": {
        "completion": ("completion", "completion", "Print a completion script for your shell."),
        "schema": ("compile", "schema", "Print the JSON Schema of a spec, for an editor."),
    },
}
COMMANDS = {
    name: (f"meshnet.cli.commands.{module}", function, summary)
    for commands in JOBS.values()
    for name, (module, function, summary) in commands.items()
}

EXIT_CODES = """\b
Exit codes:
  0  success
  1  a check found a problem, such as a difference, a failed probe or a doctor finding
  2  invalid command line or spec
  3  the kernel or an external tool reported an error
  4  permission denied, or not supported on this system"""


class LazyGroup(click.Group):
    """A click group that lists its subcommands without importing them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, name, _ = COMMANDS[cmd_name]
        command: click.Command = getattr(import_module(module), name)
        add_deprecated_flags(command, cmd_name)
        for member in (command, *getattr(command, "commands", {}).values()):
            member.context_class = HelpContext
        if ctx.resilient_parsing:  # the shell asks for completions
            from meshnet.cli.completions import add_completions

            add_completions(command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        with formatter.section("Commands"):
            for job, commands in JOBS.items():
                with formatter.section(job):
                    formatter.write_dl([(name.ljust(width), summary) for name, (_, _, summary) in commands.items()])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        _require_known_command(ctx, args, COMMANDS)
        name, command, rest = super().resolve_command(ctx, args)
        if isinstance(command, click.Group) and not ctx.resilient_parsing:
            group_context = HelpContext(command, ctx, name)
            _require_subcommand(group_context, rest)
            _require_known_command(group_context, rest, command.commands)
        return name, command, rest

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            _require_subcommand(ctx, args)
            if args[0] == "help":
                args = [*self._command_words(ctx, args[1:]), "--help"]
            elif args == ["version"]:
                args = ["--version"]
        return super().parse_args(ctx, args)

    def _command_words(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Return the leading words that name a command. With more, ``help run ls`` would run ls."""
        is_group = bool(args) and isinstance(self.get_command(ctx, args[0]), click.Group)
        return args[: 2 if is_group else 1]


def _require_known_command(ctx: click.Context, args: list[str], commands: Collection[str]) -> None:
    if args and args[0] not in commands and not args[0].startswith("-") and not ctx.resilient_parsing:
        from meshnet.cli.mistakes import unknown_command

        raise unknown_command(args[0], commands, ctx)


def _require_subcommand(ctx: click.Context, args: list[str]) -> None:
    if not args:  # click 8.1 would print the help and report success
        click.echo(ctx.get_help(), err=True)
        ctx.exit(click.UsageError.exit_code)


@click.group(
    cls=LazyGroup,
    epilog=EXIT_CODES,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, "-V", "--version", prog_name="meshnet")
def meshnet() -> None:
    """Send traffic through a proxy, and let applications still see their client's address.

    Start with `meshnet doctor`, as root. It shows what happens to this host's traffic, and changes nothing. Or see the
    problem and its fix with `meshnet demo`. A spec is a short YAML file that says which traffic to intercept.
    """
    if not gc.isenabled():  # see __main__.py
        gc.freeze()
        if click.get_current_context().invoked_subcommand in ("doctor", "explain", "verify"):
            gc.set_threshold(500_000)  # they soon exit, and most of their objects live until then
        gc.enable()


def run(arguments: list[str] | None = None) -> None:
    """Run the CLI and exit with its exit code."""
    sys.exit(run_command_line(arguments))


def run_command_line(
    arguments: list[str] | None = None, command: click.Command | None = None, name: str = "meshnet"
) -> int:
    """Run a command line and return its exit code. Errors are printed as messages, without a traceback."""
    argv = sys.argv[1:] if arguments is None else arguments
    output.fit_to_terminal()
    try:
        code: Any = (command or meshnet).main(argv, prog_name=name, standalone_mode=False)
        return code if isinstance(code, int) else 0
    except click.ClickException as error:
        from meshnet.cli.mistakes import as_usage_error

        output.print_error(as_usage_error(error), _detect_output_format(argv))
        return EXIT_USAGE
    except MeshnetError as error:
        output.print_error(error, _detect_output_format(argv))
        return error.exit_code
    except (KeyboardInterrupt, click.exceptions.Abort):
        output.print_stderr("meshnet: interrupted")
        return 130  # 128 + SIGINT
    except SystemExit:
        return 0  # outside standalone mode, click raises this when stdout is a closed pipe
    except BrokenPipeError:
        # The pipe was closed, as in `meshnet compile … | head`. Exit quietly.
        sys.stderr.close()
        return 0
    except MemoryError:
        problem = ToolError("out of memory", hint="raise the memory limit, or use shorter lists")
        output.print_error(problem, _detect_output_format(argv))
        return EXIT_FAILED
    except OSError as error:
        command_name = next((word for word in argv if word in COMMANDS), "the command")
        output.print_error(ToolError(f"{command_name} failed: {describe_error(error)}"), _detect_output_format(argv))
        return EXIT_FAILED


def _detect_output_format(argv: list[str]) -> str:
    """Return "json" or "text". Scans the raw arguments, because click may have failed to parse them."""
    for argument, next_argument in zip(argv, [*argv[1:], ""], strict=False):
        if argument in ("-ojson", "--output=json") or (argument in ("-o", "--output") and next_argument == "json"):
            return "json"
    return "text"
