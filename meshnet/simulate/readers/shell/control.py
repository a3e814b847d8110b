"""Follow the control flow of a script.

Where a condition is unknown, every branch is followed as one that may not run. There, an assignment makes its variable
unknown, a change to the rules is refused, and a jump such as ``exit`` casts the same doubt on all that it would skip.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell import tree
from meshnet.simulate.readers.shell.arithmetic import calculate
from meshnet.simulate.readers.shell.conditions import any_true, evaluate_comparison, matches
from meshnet.simulate.readers.shell.expansion import MAY_SPLIT, Expander
from meshnet.simulate.readers.shell.redirections import redirect
from meshnet.simulate.readers.shell.state import (
    Jump,
    Leave,
    Run,
    State,
    Status,
    Streams,
    is_known,
    merge_statuses,
    split_lines,
    succeeded,
    to_status,
    unknown,
)

MAX_DEPTH = 80
LOOP_JUMPS = (Leave.LOOP, Leave.ITERATION)
Action = Callable[[], int]


class Control(ABC):
    def __init__(self, run: Run) -> None:
        self.run = run
        self.state = State()
        self.streams = Streams()
        self._depth = 0
        self._substitution_status: int = Status.OK

    @abstractmethod
    def _simple(self, command: tree.Simple) -> int: ...

    @abstractmethod
    def _run_text(self, lines: list[Line]) -> int: ...

    @abstractmethod
    def _change_count(self) -> int:
        """Return how many commands have changed the rules so far."""

    @property
    def _expander(self) -> Expander:
        return Expander(self.state, self.run, self._substitute)

    def execute(self, command: tree.Command) -> int:
        self.run.line = command.line
        self.run.spend()
        if self._depth > MAX_DEPTH:
            raise RuleSyntaxError("the commands are nested too deeply")
        self._depth += 1
        try:
            self.state.status = self._dispatch(command)
        finally:
            self._depth -= 1
        if _is_checked(command) and self.state.status != Status.OK and not self.state.is_tested:
            self.run.line = command.line
            self._check_failure(self.state.status)
        return self.state.status

    def _dispatch(self, command: tree.Command) -> int:  # noqa: C901 (one case for each kind of command)
        match command:
            case tree.Simple():
                return self._simple(command)
            case tree.Block():
                statuses = [self.execute(inner) for inner in command.commands]
                return statuses[-1] if statuses else Status.OK
            case tree.Redirected():
                return self._redirected(command)
            case tree.Pipeline():
                return self._pipeline(command)
            case tree.Negation():
                return self._negated(command.body)
            case tree.AndOr():
                return self._and_or(command)
            case tree.Subshell():
                return self._subshell(command)
            case tree.If():
                return self._if(command)
            case tree.While() | tree.For():
                return self._loop(command)
            case tree.Case():
                return self._case(command)
            case tree.Function():
                if not self.state.is_on_every_path:
                    self.state.require_certain()
                self.state.functions[command.name] = command.body
                return Status.OK
            case tree.Comparison():
                return to_status(evaluate_comparison(command.words, self._expander))
            case tree.Calculation():
                number = calculate(self._expander.text(command.expression), self.state)
                return to_status(number != "0" if is_known(number) else None)

    def _check_failure(self, status: int) -> None:
        has_trap = bool(self.state.traps.get("ERR", (0, ""))[1])
        if "errexit" not in self.state.options and not has_trap:
            return
        if status == Status.PROBABLY_OK:
            self.run.note("this command is assumed to succeed; otherwise the script would end here")
        elif status == Status.UNKNOWN or has_trap:
            self.state.possible_jumps.setdefault(Leave.SHELL, f"whether the script ends in line {self.run.line}")
            if has_trap:
                self._run_trap("ERR")
        else:
            if not self.state.doubt:
                self.run.note("this command fails, so set -e skips the commands after it")
            raise Jump(Leave.SHELL, status)

    def _run_trap(self, signal: str) -> None:
        if trap := self.state.traps.pop(signal, None):
            self._maybe(partial(self._run_text, [trap]), f"the trap in line {trap[0]}")
            self.state.traps[signal] = trap

    def _negated(self, command: tree.Command) -> int:
        """Run a command after ``!``. Bash still checks the commands inside it, unless ``set -e`` is already on."""
        checks_inside = self.state.is_bash and "errexit" not in self.state.options
        # Inside a redirection, the negated status itself would be checked.
        if checks_inside and not (isinstance(command, tree.Redirected) and _is_checked(command.body)):
            status = self._dispatch(command)
        else:
            status = self._tested(command)
        result = succeeded(status)
        return to_status(None if result is None else not result)

    def _tested(self, command: tree.Command) -> int:
        state = self.state
        was_tested = self.state.is_tested
        state.is_tested = True
        try:
            return self.execute(command)
        finally:
            state.is_tested = was_tested

    def _maybe(self, action: Action, doubt: str, *, is_unlikely: bool = False) -> int | None:
        """Follow a branch that may not run. Return its status, or None if it ends with a jump."""
        state = self.state
        outer = self.state.condition
        state.condition = outer or doubt
        try:
            return action()
        except Jump as jump:
            if is_unlikely and jump.kind is Leave.SHELL:
                self.run.note("the command before this exit is assumed to succeed")
            elif jump.levels > 1:
                state.require_certain()
            else:
                state.possible_jumps.setdefault(jump.kind, doubt)
            return None
        finally:
            state.condition = outer

    def _either(self, actions: list[Action], line: int, unlikely: Action | None = None) -> int:
        before = self.state.status
        statuses = set()
        for action in actions:
            self.state.status = before
            statuses.add(self._maybe(action, f"the condition in line {line}", is_unlikely=action is unlikely))
        return merge_statuses(statuses)

    @contextmanager
    def _scope(self, *kinds: Leave) -> Iterator[None]:
        """End the doubt of possible jumps to the end of this scope. After one, a jump further out is only possible."""
        jumps = self.state.possible_jumps
        outer = {kind: jumps[kind] for kind in kinds if kind in jumps}
        try:
            yield
        except Jump as jump:
            doubt = next((jumps[kind] for kind in kinds if kind in jumps), "")
            if not doubt:
                raise
            if jump.levels > 1 or (jump.kind in LOOP_JUMPS and jump.kind in kinds):
                self.state.require_certain()
            jumps.setdefault(jump.kind, doubt)
        finally:
            for kind in kinds:
                if jumps.pop(kind, None):
                    self.state.status = Status.UNKNOWN
            jumps |= outer

    def _and_or(self, command: tree.AndOr) -> int:
        status = self._tested(command.first)
        for index, (operator, operand) in enumerate(command.rest, 1):
            action = partial(self.execute if index == len(command.rest) else self._tested, operand)
            if (result := succeeded(status)) is None:
                is_unlikely = status == Status.PROBABLY_OK and operator == "||"
                outcome = self._maybe(action, f"the condition in line {command.line}", is_unlikely=is_unlikely)
                is_likely = status == Status.PROBABLY_OK and (is_unlikely or outcome in (Status.OK, status))
                merged = merge_statuses({outcome, Status.OK if operator == "||" else Status.FAILED})
                status = Status.PROBABLY_OK if is_likely and merged != Status.OK else merged
                self.state.status = status
            elif result == (operator == "&&"):
                status = action()
        return status

    def _if(self, command: tree.If) -> int:
        status = self._tested(command.condition)
        then = partial(self.execute, command.then)
        otherwise = partial(self.execute, command.otherwise)
        if (result := succeeded(status)) is None:
            return self._either([then, otherwise], command.line, otherwise if status == Status.PROBABLY_OK else None)
        return then() if result else otherwise()

    def _case(self, command: tree.Case) -> int:
        subject = self._expander.text(command.subject)
        candidates: list[Action] = []
        for patterns, body in (*command.branches, (((tree.Text("*"),),), tree.Block(command.line, ()))):
            self.run.spend(len(patterns) * (1 + len(subject) // 100))
            result = any_true(matches(subject, self._expander.pattern(pattern)) for pattern in patterns)
            if result is not False:
                candidates.append(partial(self.execute, body))
            if result:
                break
        return self._either(candidates, command.line) if candidates[1:] else candidates[0]()

    def _loop(self, command: tree.While | tree.For) -> int:
        state = self.state
        state.loop_depth += 1
        try:
            with self._scope(Leave.LOOP):
                state.status = self._while(command) if isinstance(command, tree.While) else self._for(command)
        except Jump as jump:
            if jump.kind not in LOOP_JUMPS:
                raise
            if jump.levels > 1:
                raise Jump(jump.kind, levels=jump.levels - 1) from None
            if jump.kind is Leave.ITERATION:
                raise RuleSyntaxError("unsupported continue in the condition of a loop") from None
            state.status = Status.OK
        finally:
            state.loop_depth -= 1
        return state.status

    def _iterate(self, body: tree.Block) -> int:
        try:
            with self._scope(Leave.ITERATION):
                self.execute(body)
        except Jump as jump:
            if jump.kind is not Leave.ITERATION or jump.levels > 1:
                raise
            self.state.status = Status.OK
        return self.state.status

    def _for(self, command: tree.For) -> int:
        items = self._expander.fields(command.words, lists_files=True)
        if any(MAY_SPLIT in item for item in items):
            self.state.assign(command.name, unknown(f"${command.name}"))
            return self._repeat_unknown(partial(self._iterate, command.body), f"the list in line {command.line}")
        status: int = Status.OK
        for item in items:
            self.state.assign(command.name, item)
            status = self._iterate(command.body)
        return status

    def _while(self, command: tree.While) -> int:
        def iterate() -> int:
            status = self._iterate(command.body)
            if command.step:
                calculate(self._expander.text(command.step), self.state)
            return status

        def iterate_and_test() -> int:
            status = iterate()
            self._tested(command.condition)
            return status

        status: int = Status.OK
        while True:
            before = self._progress()
            result = succeeded(self._tested(command.condition))
            if result is None:
                return self._repeat_unknown(iterate_and_test, f"the condition in line {command.line}")
            if not result:
                return status
            status = iterate()
            if self._progress() == before:
                raise Jump(Leave.SHELL)  # the loop never ends, unless a possible break ends it

    def _repeat_unknown(self, action: Action, doubt: str) -> int:
        """Follow a body that runs any number of times, until it makes no further variable unknown."""
        while True:
            before = self._progress()[:2]
            status = self._maybe(action, doubt)
            if self._progress()[:2] == before:
                return merge_statuses({status, Status.OK})

    def _progress(self) -> tuple[object, ...]:
        state = self.state
        self.run.spend(len(state.variables) // 50)
        counts = self._change_count(), self.run.read_count, len(self.streams.stdin or ())
        return dict(state.variables), state.arguments, counts

    def _in_process(self, action: Action, state: State | None = None, streams: Streams | None = None) -> int:
        """Follow a subshell, or another shell with the given state."""
        outer = self.state, self.streams
        self.run.spend((len(self.state.variables) + len(self.state.functions)) // 50)
        self.state = state or self.state.for_subshell()
        self.streams = streams or self.streams
        try:
            try:
                status = action()
            except Jump as jump:
                status = jump.status
            status = Status.UNKNOWN if self.state.possible_jumps else status
            self.finish()
            return status
        finally:
            self.state, self.streams = outer

    def finish(self) -> None:
        """Follow what the shell does when it exits."""
        self._run_trap("EXIT")

    def _subshell(self, command: tree.Subshell) -> int:
        state = self.state.for_subshell()
        if command.in_background:
            state.condition = state.condition or f"when the background job of line {command.line} runs"
        state.is_tested |= command.is_test
        status = self._in_process(partial(self.execute, command.body), state)
        return Status.OK if command.in_background else status

    def _substitute(self, part: tree.Substitution) -> str:
        output: list[Line] = []
        line = self.run.line
        state = self.state.for_subshell()
        streams = Streams(self.streams.stdin, self.streams.outputs | {"1": output})
        if part.sign == ">":
            state.condition = f"when the process of line {line} runs"
            streams.stdin = deque([(line, unknown("input"))])
        elif part.sign == "$" and state.is_bash and "inherit_errexit" not in state.options:
            state.options -= {"errexit"}
        elif state.is_tested and "errexit" in state.options and part.body.commands[1:]:
            raise RuleSyntaxError("the effect of set -e on this substitution differs between shells")
        status = self._in_process(partial(self.execute, part.body), state, streams)
        self.run.line = line
        if part.sign == "$":
            self._substitution_status = status
            return "".join(text for _, text in output).rstrip("\n")
        path = f"/dev/fd{len(self.run.files)}"
        self.run.files[path] = output
        return path

    def _pipeline(self, command: tree.Pipeline) -> int:
        stdin = self.streams.stdin
        statuses = []
        changing_stages = 0
        for index, stage in enumerate(command.stages, 1):
            output: list[Line] = []
            outputs = self.streams.outputs | ({"1": output} if index < len(command.stages) else {})
            changes = self._change_count()
            state = self.state.for_subshell()
            # The status of a single program is checked once, as that of the pipeline.
            inner = stage.body if isinstance(stage, tree.Redirected) else stage
            is_program = isinstance(inner, tree.Simple) and not self._may_be_function(inner)
            state.is_tested |= is_program
            statuses.append(self._in_process(partial(self.execute, stage), state, Streams(stdin, outputs)))
            changing_stages += self._change_count() != changes
            stdin = deque(split_lines(output))
            self.run.spend(len(stdin) // 8)
        if changing_stages > 1:
            raise RuleSyntaxError("the commands of a pipeline change the rules in no fixed order")
        if "pipefail" not in self.state.options:
            return statuses[-1]
        if any(succeeded(status) is False for status in statuses):
            return Status.FAILED
        return next((status for status in (Status.UNKNOWN, Status.PROBABLY_OK) if status in statuses), Status.OK)

    def _may_be_function(self, command: tree.Simple) -> bool:
        name = tree.literal(command.words[0]) if command.words else ":"
        return name in ("", "eval", ".", "source") or name in self.state.functions

    def _redirected(self, command: tree.Redirected) -> int:
        outer = self.streams
        changes = self._change_count()
        streams = Streams(outer.stdin, dict(outer.outputs))
        opened = merge_statuses(
            {redirect(entry, streams, self._expander, self.state, self.run) for entry in command.redirections}
        )
        self.streams = streams
        try:
            if opened == Status.UNKNOWN:
                self._maybe(
                    partial(self.execute, command.body), f"whether the file in line {command.line} can be opened"
                )
            status = opened if opened == Status.UNKNOWN else self.execute(command.body)
        finally:
            self.streams = outer
        if opened == Status.OK:
            return status
        self.run.line = command.line
        if self._change_count() != changes:
            raise RuleSyntaxError("the command runs only if its file can be opened; remove the redirection")
        if not self.state.is_tested:
            self._check_failure(opened)
        return opened if status == Status.OK else status


def _is_checked(command: tree.Command) -> bool:
    """Return whether ``set -e`` looks at this command's own status."""
    return isinstance(command, tree.Simple | tree.Pipeline | tree.Subshell | tree.Calculation)
