"""All exceptions of meshnet, and the exit codes of its commands.

MeshnetError
  UsageError
    InvalidValue (also a ValueError)
  SpecError
  RulesError
    RuleSyntaxError
  UnknownSyntax
  NamespaceError
  ToolError
    BusyError
    MissingToolError
  PermissionMissing
  UnsupportedError
  CniError
    OwnNamespace
  NotReady
  ApiError
Ended (ends a simulated conversation)
NotAllowed (refuses a client of the embedded proxy)
IncompleteHello (of the first message of a TLS client, some bytes are missing)
AmbiguousHello (servers could read that message in different ways)
ConnectRefused (a ConnectionRefusedError)
EndedEarly (a sandbox that a signal has ended)
Expired (a BaseException)
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.model.flow import Disposition

EXIT_OK, EXIT_NEGATIVE, EXIT_USAGE, EXIT_FAILED, EXIT_UNAVAILABLE = 0, 1, 2, 3, 4

MAX_PROBLEMS = 100
"""A document from outside may have any number of them."""


class MeshnetError(Exception):
    """``hint`` is what to do next, a step a line; ``detail`` is what a tool printed; ``outcome`` ends the message.

    The message may be a list of ``problems``, of which the first ``MAX_PROBLEMS`` are kept.
    """

    exit_code = EXIT_FAILED

    def __init__(self, message: str | Sequence[str], hint: str = "", *, detail: str = "") -> None:
        super().__init__(message)
        problems = (message,) if isinstance(message, str) else tuple(message)
        more = len(problems) - MAX_PROBLEMS
        rest = (f"{more} more problem{'s' if more > 1 else ''} not shown",) if more > 0 else ()
        self.problems = (*problems[:MAX_PROBLEMS], *rest)
        self.hint, self.detail, self.outcome = hint, detail, ""

    @property
    def message(self) -> str:
        """The error in one line."""
        more = len(self.problems) - 1
        return f"{self.problems[0]}{f' (and {more} more)' if more else ''}{self.outcome}"

    @property
    def kind(self) -> str:
        """The class in lower case, such as ``missing-tool``."""
        name = type(self).__name__.removesuffix("Error").removesuffix("Missing")
        return "".join(f"-{letter.lower()}" if letter.isupper() else letter for letter in name)[1:]

    def __str__(self) -> str:
        return self.message

    def lines(self, *, with_detail: bool = True) -> list[str]:
        """Return everything that a person should see, with or without what a tool printed."""
        from meshnet.model.text import MAX_DISPLAY_LENGTH, printable  # a tool may repeat names that a pod has made

        output = self.detail.strip().expandtabs().splitlines()[:20] if with_detail else []
        said = [f"  said: {printable(line, MAX_DISPLAY_LENGTH)}" for line in output]
        steps = [f"  next: {step}" for step in self.hint.splitlines()]
        return [*self.problems[:-1], self.problems[-1] + self.outcome, *said, *steps]


class UsageError(MeshnetError):
    """Arguments that contradict each other, or name nothing."""

    exit_code = EXIT_USAGE


class InvalidValue(UsageError, ValueError):
    """A word that isn't valid in its place. ``hint`` says what a valid one looks like."""

    def __str__(self) -> str:
        return f"{self.message}: {self.hint}"


class SpecError(MeshnetError):
    """A document that is no valid spec."""

    exit_code = EXIT_USAGE


class RulesError(MeshnetError):
    """Rules that can't be parsed, or that no kernel loads."""

    exit_code = EXIT_USAGE


class RuleSyntaxError(RulesError):
    """A line that isn't part of any rule set. The message is what was expected."""


class UnknownSyntax(MeshnetError):
    """A rule has a word that meshnet doesn't know; whoever reads the rule keeps the word."""

    def __init__(self, message: str = "an unknown word") -> None:
        super().__init__(message)


class NamespaceError(MeshnetError):
    """There is no such network namespace, or it can't be entered."""


class ToolError(MeshnetError):
    """A tool or the kernel refused. ``line`` is the line of its input that it names, or 0."""

    def __init__(self, message: str, hint: str = "", *, detail: str = "", line: int = 0) -> None:
        super().__init__(message, hint, detail=detail)
        self.line = line


class BusyError(ToolError):
    """Another process holds the lock."""


class MissingToolError(ToolError):
    """A program is not installed."""

    exit_code = EXIT_UNAVAILABLE


class PermissionMissing(MeshnetError):
    """The process lacks a capability."""

    exit_code = EXIT_UNAVAILABLE

    def lines(self, *, with_detail: bool = True) -> list[str]:
        del with_detail
        return [f"{self.message}: {self.hint}" if self.hint else self.message]


class UnsupportedError(MeshnetError):
    """This backend, kernel or build can't do it."""

    exit_code = EXIT_UNAVAILABLE


class CniError(MeshnetError):
    """An error object: ``code``, message and ``detail`` go to the container runtime, ``log`` only to the log."""

    def __init__(self, code: int, message: str, detail: str = "", log: str = "") -> None:
        super().__init__(message, detail=detail)
        self.code, self.log = code, log

    def __str__(self) -> str:
        return f"{self.message}: {self.detail}" if self.detail else self.message


class HostNamespaceError(CniError):
    """The namespace is the node's own, which no call may change."""


class NotReady(MeshnetError):
    """A CNI network can't be changed for now, for example because its file is still being written."""

    exit_code = EXIT_NEGATIVE


class ApiError(MeshnetError):
    """The Kubernetes API refused a request, with this HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ConversationEnded(Exception):
    """A simulated conversation is over: how it ended, and which address the application has ``seen``."""

    def __init__(self, sentence: str, disposition: Disposition | None = None, seen: int | None = None) -> None:
        super().__init__(sentence)
        self.sentence, self.disposition, self.seen = sentence, disposition, seen


class NotAllowed(Exception):
    """A connector refuses a connection. The client gets a reset, and the record says which ``rule`` it was."""

    def __init__(self, rule: str) -> None:
        super().__init__(rule)
        self.rule = rule


class DeadlineExceeded(BaseException):
    """The CNI plugin's time is over. No ``except Exception`` on the way stops it."""


class IncompleteHello(Exception):
    """The client has to send more. The name can't be known before there are ``needed`` bytes in all."""

    def __init__(self, needed: int) -> None:
        super().__init__(f"at least {needed} bytes are needed")
        self.needed = needed


class AmbiguousHello(ValueError):
    """A server could take these bytes for a ClientHello with any name."""


class ConnectRefused(ConnectionRefusedError):
    """The proxy doesn't allow CONNECT to this host and port."""


class SandboxInterrupted(Exception):
    """A signal has ended the child before its sandbox was ready."""
