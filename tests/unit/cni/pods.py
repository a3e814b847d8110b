"""Fake pod namespaces and sessions, for testing without a kernel."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from meshnet.cni.plugin.errors import to_cni_error
from meshnet.cni.protocol import UNKNOWN_CONTAINER
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.errors import CniError, MeshnetError
from meshnet.core.model.facts import Facts
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import ChangeSet, Receipt

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from meshnet.core.model.spec import Spec


class FakeSession:
    backend, reason, lock_warning = "iptables-nft", "asked for", ""
    facts = Facts()
    notices = (Notice("a notice"),)

    def __init__(self, pod: FakePod) -> None:
        self._pod = pod
        self.diversion = pod.diversion

    def changes(self, spec: Spec) -> ChangeSet:
        missing = () if self._pod.rules == [spec.name] else (f"+ rules of {spec.name}",)
        return ChangeSet((), (*missing, *self._pod.drift))

    def warn_about_sysctls(self, spec: Spec) -> None:
        pass

    def apply(self, spec: Spec) -> Receipt:
        if self._pod.error is not None:
            raise self._pod.error
        self._pod.rules = [spec.name]
        return Receipt(self.backend, ChangeSet((), (f"+ rules of {spec.name}",)), ("a notice",))

    def remove(self) -> Receipt:
        if self._pod.error is not None:
            raise self._pod.error
        removed, self._pod.rules = self._pod.rules, []
        return Receipt(self.backend, ChangeSet((), tuple(f"- rules of {name}" for name in removed)))


class FakePod:
    """A fake namespace. ``rules`` lists the names of the applied specs, and ``drift`` any extra differences.

    ``diversion`` describes another program's rule that diverts traffic.
    ``error``, if set, is raised by apply and remove. ``backends`` records the backend requested by each session.
    """

    def __init__(self, path: str, inode: int) -> None:
        self.ref = NamespaceRef("path", path)
        self.device, self.inode = 4, inode
        self.rules: list[str] = []
        self.drift: tuple[str, ...] = ()
        self.diversion = ""
        self.backends: list[str] = []
        self.error: MeshnetError | None = None
        self.is_current = self.is_initial = False

    def __enter__(self) -> FakePod:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass


class Pods:
    """Fake pods by namespace path. Replaces ``open_pod_netns`` and ``run_in_netns``."""

    def __init__(self) -> None:
        self.by_path: dict[str, Any] = {}

    def add(self, path: str) -> FakePod:
        pod = FakePod(path, 100 + len(self.by_path))
        self.by_path[path] = pod
        return pod

    def open(self, path: str) -> FakePod:
        pod = self.by_path.get(path, CniError(UNKNOWN_CONTAINER, f"CNI_NETNS: there is no {path}"))
        if isinstance(pod, CniError):
            raise pod
        return pod  # type: ignore[no-any-return]

    def run_in_netns(self, pod: FakePod, action: Callable[[Any], list[str]], backend: str = "auto") -> list[str]:
        pod.backends.append(backend)
        try:
            return action(FakeSession(pod))
        except MeshnetError as error:
            raise to_cni_error(error) from None
