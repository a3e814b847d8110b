"""Handles the CNI GC (garbage collection) verb, and removes the rules of containers that leave a network."""

from __future__ import annotations

from meshnet.cni.plugin.attachments import Attachment, AttachmentStore
from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.log import Logger
from meshnet.cni.plugin.pod_netns import open_pod_netns, run_in_netns
from meshnet.cni.protocol import BAD_CONFIG, BAD_NAMESPACE, OPERATION_FAILED, UNKNOWN_CONTAINER
from meshnet.core.model.errors import CniError, HostNamespaceError
from meshnet.core.reconciler.session import Session

ATTACHMENT_LIST_KEYS = ("cni.dev/valid-attachments", "cni.dev/attachments")
"""Keys under which the runtime lists live attachments. libcni also writes the second, from an earlier CNI draft."""


def collect_garbage(config: Config, logger: Logger) -> str:
    """Delete the records of attachments that the runtime no longer lists. Return "", as GC has no output.

    With ``removeRulesOnDelete``, also remove their rules. Failures are raised together at the end, as one CniError. A
    record is deleted even if removing its rules fails; otherwise one pod could make every later GC fail.
    """
    live = _live_attachments(config)
    attachments = AttachmentStore(config.state_dir)
    failures: list[str] = []
    for container, interface in attachments.keys(config.network):
        if (container, interface) in live:
            continue
        key = (config.network, container, interface)
        attachment = attachments.find(*key) if config.remove_rules else None
        try:
            if attachment is not None:
                remove_rules(attachment.netns, key, attachments, logger, record=attachment)
        except CniError as error:
            logger.cni_error(container, error)
            failures.append(f"{container} {interface}: {error.message}")
        finally:
            attachments.delete(*key)
            logger.info(f"{container} {interface}: record deleted: the runtime no longer lists this attachment")
    if failures:
        count = f"{len(failures)} stale network attachment{'s' if len(failures) != 1 else ''}"
        raise CniError(OPERATION_FAILED, f"cannot remove the rules of {count}", "\n".join(failures))
    return ""


def remove_rules(
    path: str,
    key: tuple[str, str, str],
    attachments: AttachmentStore,
    logger: Logger,
    record: Attachment | None = None,
) -> None:
    """Remove meshnet's rules from the network namespace at ``path``. Raises CniError on failure.

    ``key`` identifies the CNI attachment: (network, container, interface). ``record`` is its saved state, if known.

    Does nothing if the namespace is gone, is still used by another attachment, or differs from the one in ``record``.
    """
    _, container, _ = key
    try:
        namespace = open_pod_netns(path)
    except HostNamespaceError:
        raise  # the path leads to the node's own namespace, which is always an error
    except CniError as error:
        if error.code not in (UNKNOWN_CONTAINER, BAD_NAMESPACE):
            raise
        logger.debug(f"{container}: {error.message}")
        return
    with namespace:
        if record is not None and not record.is_in_namespace(namespace.device, namespace.inode):
            return
        for other in attachments.others_in_namespace(namespace.device, namespace.inode, exclude=key):
            if other.netns == path:
                logger.info(f"{container}: rules not removed: still used by {other.container} {other.interface}")
                return
        for line in run_in_netns(namespace, _remove_and_summarise):
            logger.info(f"{container}: {line}")


def _remove_and_summarise(session: Session) -> list[str]:
    """Remove meshnet's rules and routes, and return a summary for the log."""
    removal = session.remove()
    diff_lines = removal.changes.differences  # one line for each removed rule, chain or route
    return [f"removed {len(diff_lines)} rules, chains and routes"]


def _live_attachments(config: Config) -> set[tuple[str, str]]:
    """Return (container, interface) for each attachment that the runtime lists as live.

    Raises CniError if the list is malformed or missing. Assuming an empty list instead would make GC delete every
    record.
    """
    for key in ATTACHMENT_LIST_KEYS:
        if key in config.raw:
            return _parse_attachment_list(key, config.raw[key])
    raise CniError(BAD_CONFIG, f'the GC request has no "{ATTACHMENT_LIST_KEYS[0]}" list')


def _parse_attachment_list(key: str, entries: object) -> set[tuple[str, str]]:
    if entries is None:
        return set()  # Go encodes an empty list as null
    malformed = CniError(BAD_CONFIG, f"{key} must be a list of objects with containerID and ifname")
    if not isinstance(entries, list):
        raise malformed
    attachments = set()
    for entry in entries:
        match entry:
            case {"containerID": str(container), "ifname": str(interface)}:
                attachments.add((container, interface))
            case _:
                raise malformed
    return attachments
