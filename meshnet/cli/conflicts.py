"""Refuse options that contradict each other. click would silently use the last one."""

import os
import shutil
from collections.abc import Container, Sequence

import click
from click.core import ParameterSource

from meshnet.core.model.errors import UsageError
from meshnet.core.model.text import printable

OPPOSITES = (
    ("--in", "--out"),
    ("--forward", "--no-forward"),
    ("--route-localnet", "--no-route-localnet"),
    ("--cni", "--no-cni"),
    ("--inbound-only", "--no-inbound-only"),
    ("--bind-to-lo", "--no-bind-to-lo"),
)
COMMA_HINT = "separate hosts with commas, as in --allow example.org,example.net"


class StrictCommand(click.Command):
    """A command that refuses a flag together with its opposite."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        flags = set(args[: args.index("--")] if "--" in args else args)
        remaining = super().parse_args(ctx, args)
        for flag, opposite in OPPOSITES:
            if {flag, opposite} <= flags and not ctx.resilient_parsing:
                ctx.fail(f"{flag} and {opposite} cannot be used together.")
        return remaining


def is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def reject_with(flag: str, names: Container[str], hint: str) -> None:
    """Raise UsageError if the command line sets any of the parameters in ``names``, which ``flag`` would ignore."""
    parameters = click.get_current_context().command.params
    conflicts = [option.opts[0] for option in parameters if option.name in names and is_given(option.name)]
    if conflicts:
        raise UsageError(f"{flag} cannot be combined with {' or '.join(conflicts)}", hint=hint)


def spec_beside_flags(arguments: Sequence[str]) -> UsageError:
    """Return the error for arguments of ``up`` beside its flags. One that is no file is probably a flag's value."""
    stray = [printable(argument) for argument in arguments if not _looks_like_spec(argument)]
    if not stray:
        message = f"a SPEC cannot be combined with the flags that make one ({printable(arguments[0])})"
        return UsageError(message, hint="put them in the spec")
    hint = f"{COMMA_HINT}\nrepeat a flag for each client, as in --from-user alice --from-user bob"
    return UsageError(f"unexpected argument: {' '.join(stray)}", hint=hint)


def _looks_like_spec(argument: str) -> bool:
    return argument == "-" or argument.endswith((".yaml", ".yml", ".json")) or os.access(argument, os.F_OK)


def reject_hosts_as_command(command: Sequence[str]) -> None:
    """Raise UsageError for ``run --allow a b -- COMMAND``, which would try to run ``b``."""
    has_hosts = is_given("allow") or is_given("deny")
    if has_hosts and "--" in command[1:] and not shutil.which(command[0]):
        raise UsageError(f"unexpected argument: {printable(command[0])}", hint=COMMA_HINT)
