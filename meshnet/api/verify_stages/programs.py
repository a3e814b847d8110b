"""The stage "programs": the running proxy and application don't contradict the spec.

A proxy that connects differently from the spec may still work, for example with extra rules. So its way of connecting
is played as a leg, and is a fault only if that leg fails.
"""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.api.verify_stages.proxy_habits import Basis, Habit, HabitFinder
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.diagnosis.conversations.proxy_model import is_privileged
from meshnet.diagnosis.observe.proxies import sidecar
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.legs.of_pod import relayed_requests
from meshnet.probe.legs.run import play_legs
from meshnet.probe.results import Verification, noting
from meshnet.probe.stage_results import FaultKind, Path, ProgramFault

FIXES = {
    FaultKind.HIDDEN_CLIENT: "make the proxy bind its client's address, with IP_TRANSPARENT and SO_MARK {mark}",
    FaultKind.WRONG_MARK: "make the proxy set SO_MARK to {mark} on these connections",
    FaultKind.WRONG_SOURCE: "make the proxy connect from {source}, or apply a spec that describes what it does",
}
ENVOY_FIXES = FIXES | {
    FaultKind.HIDDEN_CLIENT: "add envoy.filters.listener.original_src with 'mark: {mark}' to the inbound listener",
    FaultKind.WRONG_MARK: "set 'mark: {mark}' in the envoy.filters.listener.original_src filter",
}
RESTART = "restart meshnet's sidecar with the spec of these rules"
FIXES_BY_PROGRAM = {"envoy": ENVOY_FIXES, sidecar.PROGRAM: dict.fromkeys(FIXES, RESTART)}


def examine_programs(target: Target, spec: Spec) -> Verification:
    """Return the evidence that the pod's programs break its spec."""
    programs = target.programs
    if not (programs.proxy or programs.configured):
        raise CannotRun("the proxy's process and configuration can't be seen from here", noting(*programs.gaps))
    examiner = _Examiner(target, spec)
    faults: dict[tuple[FaultKind, Path | None], ProgramFault] = {}
    for fault in (*examiner.check_inbound(), *examiner.check_identity(), *examiner.check_applications()):
        faults.setdefault((fault.kind, fault.path), fault)  # each port and family would tell the same
    return Verification(program_faults=tuple(faults.values()), notices=programs.gaps)


class _Examiner:
    def __init__(self, target: Target, spec: Spec) -> None:
        self._target = target
        self._spec = spec
        self._programs = target.programs
        self._habits = HabitFinder(spec, target.programs, target.network)
        self._name = f"the proxy {self._programs.proxy[0]}" if self._programs.proxy else "the proxy"
        listener = self._programs.configured_on(spec.inbound.port.first)
        self._fixes = FIXES_BY_PROGRAM.get(listener.program, FIXES) if listener else FIXES

    def check_inbound(self) -> Iterator[ProgramFault]:
        """Yield what is wrong with the proxy's connections to the application."""
        target = self._target
        suspects: dict[Flow, ProgramFault] = {}
        for request, expected in relayed_requests(self._spec, target.scene, target.subject.families):
            habit = self._habits.find(request)
            keeps_source = habit.source == request.source if habit else expected.transparent
            if habit and expected.transparent and not keeps_source:
                yield self._hidden_client(habit, expected)
            elif expected.transparent and self._lacks_capability(habit):
                yield self._no_capability("connect from its client's address", Path.INBOUND)
            elif habit and habit.source is not None:
                mark = expected.mark if habit.mark is None else habit.mark
                actual = replace(expected, source=habit.source, mark=mark, transparent=keeps_source)
                if actual != expected:
                    suspects[actual] = self._deviation(habit, actual, expected)
        if suspects:
            yield from self._confirm(suspects)

    def check_identity(self) -> Iterator[ProgramFault]:
        """Yield a fault if the rules take the proxy's outbound connections for the application's."""
        identity = self._spec.sidecar
        proxy = self._programs.proxy
        if not (proxy and self._spec.outbound.active) or any(map(self._is_exempt, proxy)):
            return
        if identity.mark is None:
            ids = [*(f"uid {uid}" for uid in identity.uids[:1]), *(f"gid {gid}" for gid in identity.gids[:1])]
            summary = f"the rules don't exempt {self._name}, so its own connections are redirected back to it"
            yield ProgramFault(FaultKind.WRONG_ID, summary, f"run the proxy as {' or '.join(ids)}", Path.OUTBOUND)
        elif marks := self._outbound_marks():
            if not any(mark & self._spec.marks.mask == identity.mark & self._spec.marks.mask for mark in marks):
                summary = f"{self._name} sets {_describe_mark(marks[0])} on outbound connections, so they return to it"
                fix = FIXES[FaultKind.WRONG_MARK].format(mark=identity.mark)
                yield ProgramFault(FaultKind.WRONG_MARK, summary, fix, Path.OUTBOUND)
        elif not any(map(is_privileged, proxy)):
            yield self._no_capability("set the mark that the rules exempt", Path.OUTBOUND)

    def check_applications(self) -> Iterator[ProgramFault]:
        """Yield a fault for each application that the rules take for the proxy."""
        spec = self._spec
        if not spec.outbound.active:
            return
        # Further ids in the spec, and excluded ports, are how a pod exempts a helper on purpose.
        proxy_ids = {number for process in self._programs.proxy for number in (process.uid, process.gid)}
        for sock in self._programs.applications:
            process = sock.process
            if process is None or any(ports.covers(sock.port) for ports in spec.inbound.exclude_ports):
                continue
            if process.uid in proxy_ids.intersection(spec.sidecar.uids):
                yield _bypass(process, f"uid {process.uid}")
            elif process.gid in proxy_ids.intersection(spec.sidecar.gids):
                yield _bypass(process, f"gid {process.gid}")

    def _is_exempt(self, process: Process) -> bool:
        outbound = self._spec.outbound
        if process.uid in self._spec.sidecar.uids or process.gid in (
            *self._spec.sidecar.gids,
            *outbound.exclude_groups,
        ):
            return True
        if outbound.groups != "*" and process.gid not in outbound.groups:
            return True
        return any(ids.covers(process.uid) for exclusion in outbound.exclude_users for ids in exclusion.uids)

    def _outbound_marks(self) -> tuple[int, ...]:
        """Return the marks that the proxy is known to give its connections to other hosts."""
        dialled = [sock for sock in self._programs.connections if sock.outgoing]
        if marks := tuple(sock.mark for sock in dialled if not self._habits.is_own(sock.family, sock.peer_address)):
            return marks
        listener = self._programs.configured_on(self._spec.outbound.port)
        if listener is None:
            return ()
        if listener.program == "envoy" and listener.passthrough and not listener.has_socket_marks:
            return (0,)
        return listener.onward_marks

    def _lacks_capability(self, habit: Habit | None) -> bool:
        has_done_it = habit is not None and habit.basis is Basis.CONNECTION
        proxy = self._programs.proxy
        return bool(proxy) and not has_done_it and not any(map(is_privileged, proxy))

    def _no_capability(self, purpose: str, path: Path) -> ProgramFault:
        summary = f"{self._name} lacks CAP_NET_ADMIN, which it needs to {purpose}"
        return ProgramFault(FaultKind.NO_CAPABILITY, summary, "add NET_ADMIN to the capabilities of the proxy", path)

    def _hidden_client(self, habit: Habit, expected: Flow) -> ProgramFault:
        source = "an address of its own" if habit.source is None else format_address(expected.family, habit.source)
        summary = f"the application does not see its client: {self._name} connects from {source}"
        return self._fault(FaultKind.HIDDEN_CLIENT, summary, habit, expected)

    def _deviation(self, habit: Habit, actual: Flow, expected: Flow) -> ProgramFault:
        start = f"{self._name} connects to the application"
        if actual.source == expected.source:
            summary = f"{start} with {_describe_mark(actual.mark)} instead of {expected.mark:#x}"
            return self._fault(FaultKind.WRONG_MARK, summary, habit, expected)
        summary = f"{start} from {_describe_source(actual)} instead of {_describe_source(expected)}"
        return self._fault(FaultKind.WRONG_SOURCE, summary, habit, expected)

    def _fault(self, kind: FaultKind, summary: str, habit: Habit, expected: Flow) -> ProgramFault:
        fix = self._fixes[kind].format(mark=expected.mark, source=_describe_source(expected))
        path = Path.INBOUND if habit.basis is Basis.CONFIGURATION else None
        return ProgramFault(kind, f"{summary}, as {habit.basis} shows", fix, path)

    def _confirm(self, suspects: dict[Flow, ProgramFault]) -> list[ProgramFault]:
        """Connect as the proxy does, and return the faults whose connection fails."""
        target = self._target
        predicted = Prediction("direct", "inbound.originalSource")
        legs = [Leg(LegKind.PROXY_TO_APPLICATION, flow, predicted) for flow in suspects]
        try:
            loaded, active = target.observed
            played = play_legs(
                target.namespace, target.subject, target.scene, lambda _: legs, loaded.rules, active.rule_numbers
            )
        except MeshnetError:  # nothing clears the proxy, so the contradiction stands
            return list(suspects.values())
        return [suspects[probe.flow] for probe in played.probes if not probe.ok]


def _bypass(process: Process, shared_id: str) -> ProgramFault:
    summary = f"outbound connections from {process} bypass the proxy, because it has the proxy's {shared_id}"
    return ProgramFault(
        FaultKind.BYPASS, summary, f"run {process.name} as a user and group that the rules don't exempt"
    )


def _describe_mark(mark: int) -> str:
    return f"mark {mark:#x}" if mark else "no mark"


def _describe_source(flow: Flow) -> str:
    return "its client's address" if flow.transparent else format_address(flow.family, flow.source)
