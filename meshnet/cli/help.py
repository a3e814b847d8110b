"""Lay out ``--help``: options in groups, whole summaries of subcommands, and no ranges or earlier spellings."""

from __future__ import annotations

import inspect
import re
from copy import copy

import click

from meshnet.compat import RENAMED_FLAGS

MIN_GROUPED_OPTIONS = 20
"""A shorter list is easier to read in one piece."""

GROUPS = {
    "Where the rules come from": "--rules --rules6 --network --scenario --netns --pid --container --all --timeout "
    "--envoy-config --backend",
    "One connection": "--from --to --udp --watch --try --in --out --dport --sport --proto --iface --uid --gid "
    "--groups --mark --state --cgroup --src-mac",
    "Assumptions about the host": "--address --route-localnet --no-policy-route --src-valid-mark --forward",
    "Assumptions about the proxy": "--inbound-port --outbound-port --dns-port --sidecar --sidecar-uid --sidecar-gid "
    "--sidecar-mark --upstream",
    "Resources and limits of the proxy": "--cpu-request --cpu-limit --memory-request --memory-limit --max-connections "
    "--max-per-client --max-flows --idle-timeout --half-closed-timeout --drain-timeout",
}
OTHER_OPTIONS = "Options"
NUMBER_RANGE = re.compile(r"(?:; |\s+\[)(?:[\d.]+<=?)?x[<>]=?[\d.]+(\])")


class HelpContext(click.Context):
    """A context that lays out the help of its command."""

    def get_help(self) -> str:
        command = self.command
        formatter = self.make_formatter()
        command.format_usage(self, formatter)
        command.format_help_text(self, formatter)
        for title, rows in self._sections().items():
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)
        command.format_epilog(self, formatter)
        return formatter.getvalue().rstrip("\n")

    def _sections(self) -> dict[str, list[tuple[str, str]]]:
        options = visible_options(self.command.get_params(self), command_name(self))
        titles = {flag: title for title, flags in GROUPS.items() for flag in flags.split()}
        sections: dict[str, list[tuple[str, str]]] = {title: [] for title in (OTHER_OPTIONS, *GROUPS)}
        for option in options:
            if record := option.get_help_record(self):
                title = titles.get(option.opts[-1]) if len(options) >= MIN_GROUPED_OPTIONS else None
                sections[title or OTHER_OPTIONS].append((record[0], _without_range(record[1])))
        subcommands = sorted(getattr(self.command, "commands", {}).items())
        sections["Commands"] = [(name, _summary(command)) for name, command in subcommands if not command.hidden]
        return sections


def command_name(context: click.Context) -> str:
    """Return the words after the program's name, such as "lab run"."""
    return context.command_path.removeprefix(context.find_root().command_path).strip()


def visible_options(parameters: list[click.Parameter], command: str) -> list[click.Option]:
    """Return copies of the options that help shows, without their earlier spellings."""
    options = [copy(option) for option in parameters if isinstance(option, click.Option) and not option.hidden]
    for option in options:
        option.opts = [flag for flag in option.opts if flag not in RENAMED_FLAGS.get(command, {})]
    return options


def _without_range(description: str) -> str:
    """Remove what click writes as ``1<=x<=65535``. The error for a value outside the range names the limits."""
    return NUMBER_RANGE.sub(lambda match: match[1] if match[0].startswith(";") else "", description)


def _summary(command: click.Command) -> str:
    return " ".join(inspect.cleandoc(command.help or "").partition("\n\n")[0].split())
