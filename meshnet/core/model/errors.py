"""meshnet's exceptions and exit codes.

MeshnetError
  UsageError
    InvalidValue (also a ValueError)
  SpecError
  RulesError
    RuleSyntaxError
  UnknownSyntax
  NamespaceError
  ToolError
    ShortageError
    BusyError
    MissingToolError
    MissingFeatureError
  StoreError
  PermissionMissing
  UnsupportedError
  CniError
    HostNamespaceError
  NotReady
  ApiError
ConversationEnded (the simulator has finished following a connection)
NotAllowed (the embedded proxy denies a connection)
IncompleteHello (a TLS ClientHello is truncated)
AmbiguousHello (servers could parse a ClientHello in different ways)
TunnelRefused (a ConnectionRefusedError)
  TunnelForbidden
SandboxInterrupted (a signal arrived during sandbox setup)
DeadlineExceeded (a BaseException)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable

if TYPE_CHECKING:
    from meshnet.core.model.disposition import Disposition

EXIT_OK = 0
EXIT_NEGATIVE = 1  # the command ran, and its result is negative: rules differ, a check failed
EXIT_USAGE = 2  # invalid arguments or input
EXIT_FAILED = 3  # the operation failed
EXIT_UNAVAILABLE = 4  # this host lacks a program, permission or kernel feature

MAX_PROBLEMS = 100
"""Limit on the problems in one error. Untrusted input can contain any number of them."""
MAX_TOOL_OUTPUT_LINES = 20
BECOME_ROOT = ("run meshnet as root", "run this command as root", "run as root, or", "run: sudo meshnet")
"""Start a step of a hint with one of these to ask for root. Users who are already root get other advice instead."""


def describe_error(error: BaseException) -> str:
    """Return an exception's text. For an OSError that is its file and reason, without Python's "[Errno 2]"."""
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    return f"{printable(str(error.filename))}: {error.strerror}" if error.filename else error.strerror


class MeshnetError(Exception):
    """Base class for errors that are reported to the user.

    ``problems``: one or more messages, truncated to ``MAX_PROBLEMS``.
    ``hint``: what to do next, one step per line.
    ``detail``: the output of the external tool that failed.
    ``outcome``: text appended to the message after a rollback, such as "; all changes were rolled back".
    """

    exit_code = EXIT_FAILED
    # Set by core/kernel/netns.py, because this package cannot inspect the process.
    advice_for_root: Callable[[str], str] | None = None

    def __init__(self, message: str | Sequence[str], hint: str = "", *, detail: str = "") -> None:
        super().__init__(message)
        problems = (message,) if isinstance(message, str) else tuple(message)
        omitted_count = len(problems) - MAX_PROBLEMS
        self.problems = problems[:MAX_PROBLEMS]
        if omitted_count > 0:
            noun = "problem" if omitted_count == 1 else "problems"
            self.problems += (f"{omitted_count} more {noun} not shown",)
        self.hint = hint
        self.detail = detail
        self.outcome = ""

    @property
    def message(self) -> str:
        """A one-line summary with the first problem and the number of remaining ones."""
        remaining = len(self.problems) - 1
        suffix = f" (and {remaining} more)" if remaining else ""
        return f"{self.problems[0]}{suffix}{self.outcome}"

    @property
    def kind(self) -> str:
        """The error type for JSON output, derived from the class name: ``missing-tool`` for MissingToolError."""
        name = type(self).__name__.removesuffix("Error").removesuffix("Missing")
        return "".join(f"-{char.lower()}" if char.isupper() else char for char in name)[1:]

    def __str__(self) -> str:
        return self.message

    def lines(self, *, with_detail: bool = True) -> list[str]:
        """Return the lines to print: the problems, the tool's output (if ``with_detail``) and the next steps."""
        output = self.detail.strip().expandtabs().splitlines()[:MAX_TOOL_OUTPUT_LINES] if with_detail else []
        # Escape control characters, because the tool's output can contain untrusted text.
        output_lines = [f"  output: {printable(line, MAX_DISPLAY_LENGTH)}" for line in output]
        steps = [f"  next: {step}" for step in self._steps()]
        return [*self.problems[:-1], self.problems[-1] + self.outcome, *output_lines, *steps]

    def _steps(self) -> list[str]:
        advise = MeshnetError.advice_for_root
        return [
            (advise(f"{self.message} {step}") or step) if advise and step.startswith(BECOME_ROOT) else step
            for step in self.hint.splitlines()
        ]


class UsageError(MeshnetError):
    """The arguments conflict, or refer to something that does not exist."""

    exit_code = EXIT_USAGE


class InvalidValue(UsageError, ValueError):
    """A value is malformed or out of range. ``hint`` describes a valid one."""

    def __str__(self) -> str:
        return f"{self.message}: {self.hint}"


class SpecError(MeshnetError):
    """The spec is invalid."""

    exit_code = EXIT_USAGE


class RulesError(MeshnetError):
    """The rules cannot be parsed, or the kernel would reject them."""

    exit_code = EXIT_USAGE


class RuleSyntaxError(RulesError):
    """A line of a rule set has a syntax error. The parser adds the file name and line number."""


class UnknownSyntax(MeshnetError):
    """A rule uses syntax that meshnet does not support. The rule parser catches this and keeps the raw tokens."""

    def __init__(self, message: str = "unknown syntax") -> None:
        super().__init__(message)


class NamespaceError(MeshnetError):
    """The network namespace does not exist or cannot be entered."""


class ToolError(MeshnetError):
    """An external tool or a kernel request failed. ``line`` is the offending input line, or 0 if unknown."""

    def __init__(self, message: str, hint: str = "", *, detail: str = "", line: int = 0) -> None:
        super().__init__(message, hint, detail=detail)
        self.line = line


class BusyError(ToolError):
    """Another process holds the lock."""


class ShortageError(ToolError):
    """A limit leaves too few file descriptors."""

    @property
    def kind(self) -> str:
        return "tool"


class MissingToolError(ToolError):
    """A program is not installed."""

    exit_code = EXIT_UNAVAILABLE


class MissingFeatureError(ToolError):
    """The kernel lacks a module, or it or a tool is too old. Scripts see a ToolError, as they did in 0.3.0."""

    @property
    def kind(self) -> str:
        return "tool"


class StoreError(MeshnetError):
    """The applied specs cannot be read or stored, or don't account for the rules that a change would delete."""


class PermissionMissing(MeshnetError):
    """The process lacks a capability."""

    exit_code = EXIT_UNAVAILABLE

    def lines(self, *, with_detail: bool = True) -> list[str]:
        """Return the message and the hint as a single line."""
        del with_detail  # a permission error has no tool output
        return [f"{self.message}: {'; '.join(self._steps())}" if self.hint else self.message]


class UnsupportedError(MeshnetError):
    """The backend, kernel or build does not support the operation."""

    exit_code = EXIT_UNAVAILABLE


class CniError(MeshnetError):
    """A CNI error result. The runtime receives ``code``, ``message`` and ``detail``; ``log`` is only logged."""

    def __init__(self, code: int, message: str, detail: str = "", log: str = "") -> None:
        super().__init__(message, detail=detail)
        self.code = code
        self.log = log

    def __str__(self) -> str:
        return f"{self.message}: {self.detail}" if self.detail else self.message


class HostNamespaceError(CniError):
    """A CNI request targets the node's network namespace, which the plugin must never change."""


class NotReady(MeshnetError):
    """A CNI network configuration cannot be changed yet, for example because its file is still being written."""

    exit_code = EXIT_NEGATIVE


class ApiError(MeshnetError):
    """A Kubernetes API request failed. ``status`` is the HTTP status code."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ConversationEnded(Exception):
    """Raised to stop the simulation of a conversation (a connection's packets in both directions).

    ``summary`` describes how it ended. ``client_address`` is the source address that the application saw, if any.
    """

    def __init__(self, summary: str, disposition: Disposition | None = None, client_address: int | None = None) -> None:
        super().__init__(summary)
        self.summary = summary
        self.disposition = disposition
        self.client_address = client_address


class NotAllowed(Exception):
    """The proxy denies a connection and resets it. ``rule`` is the reason shown in the log, such as a deny rule.

    ``label`` names the rule of a policy that rejects it, if that is the reason.
    """

    def __init__(self, rule: str, label: str = "") -> None:
        super().__init__(rule)
        self.rule = rule
        self.label = label


class DeadlineExceeded(BaseException):
    """The CNI plugin ran out of time. Derives from BaseException so that ``except Exception`` cannot swallow it."""


class IncompleteHello(Exception):
    """A TLS ClientHello is truncated. Finding the server name requires at least ``needed`` bytes in total."""

    def __init__(self, needed: int) -> None:
        super().__init__(f"at least {needed} bytes are needed")
        self.needed = needed


class AmbiguousHello(ValueError):
    """A TLS ClientHello is malformed, so a lenient server might read a different server name from it than meshnet."""


class TunnelRefused(ConnectionRefusedError):
    """An upstream proxy works, but doesn't connect to this destination."""


class TunnelForbidden(TunnelRefused):
    """The proxy doesn't allow CONNECT to this host and port."""


class SandboxInterrupted(Exception):
    """A signal killed the child process before the sandbox was ready."""
