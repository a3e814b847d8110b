"""Whether two subjects treat every packet alike, and if not, a packet that shows it."""

from __future__ import annotations

from meshnet.diagnosis.explanation import path_of
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import host_for
from meshnet.diagnosis.subject import Subject
from meshnet.model.cidr import format_address
from meshnet.model.errors import UsageError
from meshnet.model.value import value
from meshnet.simulate.compare import Side
from meshnet.simulate.compare import compare as compare_sides

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.diagnosis.explanation import PacketPath
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.model.cidr import Family
    from meshnet.model.flow import Flow


@value
class PacketDifference:
    """A packet that is treated differently: ``what`` differs, and its path through ``a`` and through ``b``.

    ``more`` says what else is assumed of the packet.
    """

    flow: Flow
    what: str
    more: tuple[str, ...]
    a: PacketPath
    b: PacketPath

    @property
    def packet(self) -> Packet:
        """The same packet for ``explain``."""
        flow = self.flow
        return Packet(
            flow.direction,
            format_address(flow.family, flow.source),
            format_address(flow.family, flow.destination),
            flow.port,
            flow.source_port,
            flow.transport,
            flow.interface,
            flow.uid,
            flow.gid,
            flow.groups,
            flow.mark,
            flow.state,
        )


@value
class ComparedFamily:
    """``kinds`` is how many kinds of packets the rules tell apart."""

    family: Family
    kinds: int
    difference: PacketDifference | None

    @property
    def equal(self) -> bool:
        return self.difference is None


@value
class Comparison:
    """The result for each family that both subjects have; true if they are equal."""

    a: str
    b: str
    families: tuple[ComparedFamily, ...]
    notes: tuple[str, ...] = ()

    @property
    def equal(self) -> bool:
        return all(item.equal for item in self.families)

    def __bool__(self) -> bool:
        return self.equal

    def __str__(self) -> str:
        lines = []
        for item in self.families:
            difference = item.difference
            if difference is None:
                lines.append(f"IPv{item.family}: the same for every packet ({item.kinds} kinds of packets)")
                continue
            more = f" ({', '.join(difference.more)})" if difference.more else ""
            state = f", {difference.flow.state}" if difference.flow.state != "NEW" else ""
            lines += [f"IPv{item.family}: different in {difference.what}", "", f"{difference.flow}{state}{more}"]
            for name, path in ((self.a, difference.a), (self.b, difference.b)):
                lines += ["", f"{name}:", *(f"  {line}" for line in str(path).splitlines())]
                lines.append(f"  => {path.result}: {path.sentence}")
        return "\n".join(lines)


def compare(one: Subject, other: Subject, settings: PodSettings) -> Comparison:
    """Follow every kind of packet that a rule of either tells apart through both. UsageError without a common family.

    Specs are compared in every family; saved rules are of one.
    """
    spoken = [{held.family for held in subject.rules} for subject in (one, other)]
    families = sorted(spoken[0] | spoken[1] if one.spec and other.spec else spoken[0] & spoken[1])
    if not families:
        raise UsageError("the two are of different families", hint="--family says which one saved rules are of")
    compared = tuple(_compared((one, other), family, settings) for family in families)
    return Comparison(one.name, other.name, compared, (*one.notes, *other.notes))


def _compared(subjects: tuple[Subject, Subject], family: Family, settings: PodSettings) -> ComparedFamily:
    found = compare_sides(*(_side(subject, subjects, family, settings) for subject in subjects))
    difference = None
    if found.difference is not None:
        paths = (found.difference.left, found.difference.right)
        a, b = (path_of(trace, subject) for trace, subject in zip(paths, subjects, strict=True))
        difference = PacketDifference(
            found.difference.flow, found.difference.summary, tuple(found.difference.conditions), a, b
        )
    return ComparedFamily(family, found.regions, difference)


def _side(subject: Subject, subjects: Sequence[Subject], family: Family, settings: PodSettings) -> Side:
    """Saved rules are compared in the namespace that the other side's spec makes; without a spec, in one that has the
    policy routes which either of them needs."""
    around = subject
    if subject.program is None:
        saved = Subject("", tuple(held for item in subjects for held in item.rules))
        around = next((item for item in subjects if item.program is not None), saved)
    host = host_for(around, Packet(), settings, route_localnet=bool(settings.route_localnet))
    return Side(subject.of(family), host)
