"""A pod's namespace by the path that the runtime gave: opened once, looked at before and after entering it.

What is done to the node's own namespace cuts the node off. So the file is opened once, judged by its inode, entered by
that open file, and looked at again inside; a path that is swapped meanwhile leads nowhere.
"""

from __future__ import annotations

import os

from meshnet.cni.protocol import BAD_NAMESPACE, UNKNOWN_CONTAINER
from meshnet.cni.refusals import refusal_of
from meshnet.kernel import userns
from meshnet.kernel.locks import NamespaceLock
from meshnet.kernel.netlink import ROUTE, Netlink
from meshnet.kernel.netns import CURRENT_NAMESPACE, Namespace, NamespaceRef, open_namespace
from meshnet.model.errors import CniError, HostNamespaceError, MeshnetError, NamespaceError
from meshnet.reconciler.session import LOCK_TIMEOUT_SECONDS, Session

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.reconciler.session import BackendOption

    Work = Callable[[Session], list[str]]

NODE = "/proc/1/ns/net"


def open_pod(path: str) -> Namespace:
    """The open namespace. CniError 3 when nothing is there any more, 8 for no namespace and for the node's own."""
    try:
        namespace = open_namespace(NamespaceRef("path", path))
    except NamespaceError as error:
        gone = not os.path.lexists(path)
        raise CniError(UNKNOWN_CONTAINER if gone else BAD_NAMESPACE, f"CNI_NETNS: {error}") from None
    except MeshnetError as error:
        raise refusal_of(error) from None
    if namespace.is_current or namespace.is_initial or _is_node_s(namespace):
        namespace.close()
        raise HostNamespaceError(
            BAD_NAMESPACE, f"CNI_NETNS ({path}) is the node's own namespace: no rules are put there"
        )
    return namespace


def visit(namespace: Namespace, work: Work, backend: BackendOption = "auto") -> list[str]:
    """Return the lines that ``work`` returns from inside. CniError.

    ``backend`` is for new rules; to look at those that ADD wrote, leave it out, as the configuration may have changed.
    If the pod has a user namespace of its own, both are entered by a child.
    """
    try:
        user = userns.open_owner(namespace)
        if user is None:
            return _inside(namespace, namespace.fd_ref, work, backend)
        try:
            return _as_its_root(user, namespace, work, backend)
        finally:
            os.close(user)
    except MeshnetError as error:
        raise refusal_of(error) from None


def _inside(
    namespace: Namespace,
    place: NamespaceRef,
    work: Work,
    backend: BackendOption,
    *,
    alone: bool = True,
    outside: Netlink | None = None,
) -> list[str]:
    # First: rules before ours could lead a pod's traffic past its proxy.
    with Session(place, backend, lock=alone, insert_first=True, node_netlink=outside) as session:
        inside = session.namespace
        if not inside.is_current or (inside.device, inside.inode) != (namespace.device, namespace.inode):
            raise CniError(BAD_NAMESPACE, f"{namespace.ref}: another namespace was entered than was opened")
        return work(session)


def _as_its_root(user: int, namespace: Namespace, work: Work, backend: BackendOption) -> list[str]:
    from meshnet.cni.child import in_child

    def enter() -> list[str]:
        userns.enter_as_root(user, namespace)
        return _inside(namespace, CURRENT_NAMESPACE, work, backend, alone=False, outside=outside)

    _load_what_is_needed()
    # The inner root can neither write to the node's /run nor go back to the node's namespace.
    with NamespaceLock(namespace, LOCK_TIMEOUT_SECONDS), Netlink(ROUTE, "the node's routes") as outside:
        return in_child("work in the pod's user namespace", enter)


def _load_what_is_needed() -> None:
    """The inner root may read less of the node's files than we do: what is loaded late is loaded before."""
    import meshnet.compiler.istio.dns
    import meshnet.compiler.istio.interfaces
    import meshnet.compiler.istio.order
    import meshnet.compiler.istio.tproxy
    import meshnet.compiler.passes.order
    import meshnet.compiler.pipeline
    import meshnet.kernel.conntrack
    import meshnet.kernel.node
    import meshnet.kernel.routes
    import meshnet.model.nft
    import meshnet.reconciler.apply
    import meshnet.reconciler.captures
    import meshnet.reconciler.host
    import meshnet.reconciler.own_rules
    import meshnet.reconciler.restorable
    import meshnet.render.iptables
    import meshnet.render.plan
    import meshnet.render.rewrite
    import meshnet.rules.terminating  # noqa: F401


def _is_node_s(namespace: Namespace) -> bool:
    try:
        found = os.stat(NODE)
    except OSError:
        return False
    return (found.st_dev, found.st_ino) == (namespace.device, namespace.inode)
