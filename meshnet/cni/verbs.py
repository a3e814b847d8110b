"""What each verb does (CNI specification 1.1.0, section 2). Each returns the text for standard output."""

from __future__ import annotations

from meshnet.cni import result
from meshnet.cni.attachments import Attachment, Attachments
from meshnet.cni.identities import require_mapped
from meshnet.cni.protocol import BAD_NAMESPACE, DRIFTED, NOT_AVAILABLE
from meshnet.cni.visit import open_pod, visit
from meshnet.model.errors import CniError
from meshnet.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.spec.jsontext import encode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.cni.config import Config
    from meshnet.cni.journal import Journal
    from meshnet.cni.protocol import Call
    from meshnet.kernel.netns import Namespace
    from meshnet.model.spec import Spec
    from meshnet.reconciler.session import Session

    Verb = Callable[[Call, Config, Journal], str]

MOST_DIFFERENCES = 50
"""Lines that CHECK returns: a pod decides how many there are."""


def add(call: Call, config: Config, journal: Journal) -> str:
    """Give a selected pod its rules, and hand the result of the plugins before us on.

    A selected pod that can't get them fails: it would start with its traffic going past the proxy.
    """
    from meshnet.cni.selection import decide
    from meshnet.spec.dump import to_document

    said = encode(result.passed_on(result.previous(config.raw), config.version))
    decision = decide(config, call)
    who = decision.pod or call.container
    if decision.spec is None:
        journal.info(f"{who}: not intercepted: {decision.reason}")
        return said
    spec = decision.spec
    kept = Attachments(config.state_folder)
    with open_pod(call.netns) as namespace:
        _not_another_s(call, config, kept, namespace)
        kept.keep(
            Attachment(
                config.network,
                call.container,
                call.interface,
                call.netns,
                namespace.device,
                namespace.inode,
                decision.pod,
                to_document(spec),
                call.arguments.get("K8S_POD_UID", ""),
            )
        )
        done = visit(namespace, lambda session: _applied(session, spec), config.backend)
    for line in done:
        journal.debug(f"{who}: {line}")
    journal.info(f"{who}: intercepted: {decision.reason}")
    return said


def check(call: Call, config: Config, journal: Journal) -> str:
    """Compare the namespace with what ADD was asked for; CniError 101 names every object that differs."""
    result.previous(config.raw)
    kept = Attachments(config.state_folder)
    record = kept.find(config.network, call.container, call.interface)
    spec, reason = _asked_for(call, config, record)
    if spec is None:
        journal.info(f"{call.container}: nothing to check: {reason}")
        return ""
    with open_pod(call.netns) as namespace:
        if record is not None and not record.is_in(namespace.device, namespace.inode):
            raise CniError(BAD_NAMESPACE, f"CNI_NETNS is another namespace than the one that {call.container} got")
        _not_another_s(call, config, kept, namespace)
        drift = visit(namespace, lambda session: list(session.changes(spec).differences))
    if drift:
        count = f"{len(drift)} difference{'s' if len(drift) != 1 else ''}"
        shown = [printable(line, MAX_DISPLAY_LENGTH) for line in drift[:MOST_DIFFERENCES]]
        rest = [f"and {len(drift) - len(shown)} more"] if len(drift) > len(shown) else []
        message = f"{count} from what ADD wrote (+ is missing, - was added): {shown[0]}"
        raise CniError(DRIFTED, message, "\n".join([*shown, *rest]))
    return ""


def collect(call: Call, config: Config, journal: Journal) -> str:
    """GC: forget the attachments that the runtime doesn't list."""
    del call
    from meshnet.cni import cleanup

    return cleanup.collect(config, journal)


def status(call: Call, config: Config, journal: Journal) -> str:
    """Whether ADD would work now: rules are really put into a namespace made for it. CniError 50 says what lacks."""
    del call
    from meshnet.cni.readiness import missing

    if problems := missing(config, journal):
        raise CniError(NOT_AVAILABLE, f"this node can't apply rules: {problems[0]}", "\n".join(problems))
    return ""


VERBS: dict[str, Verb] = {"ADD": add, "CHECK": check, "GC": collect, "STATUS": status}


def _applied(session: Session, spec: Spec) -> list[str]:
    require_mapped(spec)
    receipt = session.apply(spec)
    about = [f"backend {session.backend}: {session.reason}", session.missing_lock, *receipt.notices]
    return [*filter(None, about), f"{len(receipt.changes.differences)} changes"]


def _asked_for(call: Call, config: Config, record: Attachment | None) -> tuple[Spec | None, str]:
    """What ADD was asked for, as it was kept; decided anew for a pod that is older than this plugin."""
    if record is not None and record.spec is not None:
        from meshnet.spec.load import load_body

        return load_body(record.spec, "kept"), ""
    from meshnet.cni.selection import decide

    decision = decide(config, call)
    return decision.spec, decision.reason


def _not_another_s(call: Call, config: Config, kept: Attachments, namespace: Namespace) -> None:
    """CniError 8 for the namespace of another container. Inode numbers come again, a path together with one doesn't."""
    mine = (config.network, call.container, call.interface)
    for other in kept.others_in(namespace.device, namespace.inode, mine):
        if other.container != call.container and other.netns == call.netns:
            raise CniError(BAD_NAMESPACE, f"CNI_NETNS ({call.netns}) is the namespace of container {other.container}")
