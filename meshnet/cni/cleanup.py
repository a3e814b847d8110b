"""GC, and the removal of rules from a namespace that goes on living without its attachment."""

from __future__ import annotations

from meshnet.cni.attachments import Attachments
from meshnet.cni.protocol import BAD_CONFIG, BAD_NAMESPACE, REFUSED, UNKNOWN_CONTAINER
from meshnet.cni.visit import open_pod, visit
from meshnet.model.errors import CniError, HostNamespaceError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.cni.attachments import Attachment
    from meshnet.cni.config import Config
    from meshnet.cni.journal import Journal
    from meshnet.reconciler.session import Session

VALID = ("cni.dev/valid-attachments", "cni.dev/attachments")
"""Keys of GC's list; the second is what libcni also writes, as an earlier text of the specification had it."""


def collect(config: Config, journal: Journal) -> str:
    """Forget the attachments of a network that the runtime doesn't list, and do with their rules what DEL does.

    It goes on after a failure and reports all of them at the end. What failed is forgotten too: a pod whose rules can't
    be removed would otherwise hold up every GC.
    """
    valid = _valid(config)
    attachments = Attachments(config.state_folder)
    failures: list[str] = []
    for container, interface in attachments.keys(config.network):
        if (container, interface) in valid:
            continue
        key = (config.network, container, interface)
        attachment = attachments.find(*key) if config.remove_rules else None
        try:
            if attachment is not None:
                remove_rules(attachment.netns, key, attachments, journal, attachment)
        except CniError as error:
            journal.refusal(container, error)
            failures.append(f"{container} {interface}: {error.message}")
        finally:
            attachments.drop(*key)
            journal.info(f"{container} {interface}: forgotten, the runtime doesn't list it")
    if failures:
        count = f"{len(failures)} attachment{'s' if len(failures) != 1 else ''}"
        raise CniError(REFUSED, f"can't remove the rules of {count}", "\n".join(failures))
    return ""


def remove_rules(
    path: str,
    key: tuple[str, str, str],
    attachments: Attachments,
    journal: Journal,
    recorded: Attachment | None = None,
) -> None:
    """Remove our rules from the namespace of an attachment; ``key`` is its network, container and interface. CniError.

    They stay if another attachment is in the same namespace, or if it isn't the ``recorded`` one any more.
    """
    container = key[1]
    try:
        namespace = open_pod(path)
    except HostNamespaceError:
        raise
    except CniError as error:
        if error.code not in (UNKNOWN_CONTAINER, BAD_NAMESPACE):
            raise
        journal.debug(f"{container}: {error.message}")
        return
    with namespace:
        if recorded is not None and not recorded.is_in(namespace.device, namespace.inode):
            return
        others = attachments.others_in(namespace.device, namespace.inode, key)
        if sharing := [other for other in others if other.netns == path]:
            journal.info(f"{container}: the rules stay for {sharing[0].container} {sharing[0].interface}")
            return
        for line in visit(namespace, _removed):
            journal.info(f"{container}: {line}")


def _removed(session: Session) -> list[str]:
    return [f"{len(session.remove().changes.differences)} changes undone"]


def _valid(config: Config) -> set[tuple[str, str]]:
    """The attachments that live. Without a list nothing would, so that it has to be there; null is Go's empty one."""
    key = next((key for key in VALID if key in config.raw), "")
    if not key:
        raise CniError(BAD_CONFIG, f"{VALID[0]} is missing: which attachments live?")
    listed = [] if config.raw[key] is None else config.raw[key]
    whole = isinstance(listed, list) and all(isinstance(item, dict) for item in listed)
    pairs = [(item.get("containerID"), item.get("ifname")) for item in listed] if whole else []
    if not whole or not all(isinstance(word, str) for pair in pairs for word in pair):
        raise CniError(BAD_CONFIG, f"{key} is no list of objects with containerID and ifname")
    return {(str(container), str(interface)) for container, interface in pairs}
