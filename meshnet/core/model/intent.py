"""What the specs of a namespace ask for, with every default, name and keyword spelled out.

``compiler/intent`` translates specs to it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Family
from meshnet.core.model.spec import Marks, Spec
from meshnet.core.model.value import rare_value

if TYPE_CHECKING:
    from meshnet.core.model.captures import Backend, CaptureList, ReturnPath


@rare_value
class Intent:
    """All specs of a namespace.

    ``sidecar`` is the part of an ``Interception`` that only a pod needs, such as inbound interception. It asks for
    nothing if there is no such spec, and ``sidecar_families`` are its families.

    With ``avoids_marks``, inbound TPROXY leaves the packets for the pod's own addresses unmarked, since they arrive
    anyway. Under ``src_valid_mark``, a marked packet's sender would seem to forge a local address. Under
    ``tcp_fwmark_accept`` or ``fwmark_reflect``, the answers would get the mark, and never leave the pod.
    """

    name: str
    families: tuple[Family, ...]
    sidecar: Spec
    sidecar_families: tuple[Family, ...]
    captures: tuple[CaptureList, ...] = ()
    return_path: ReturnPath | None = None
    backend: Backend | None = None
    reply_interfaces: tuple[str, ...] = ()
    avoids_marks: bool = False

    @property
    def marks(self) -> Marks:
        return self.sidecar.marks

    @property
    def has_interception(self) -> bool:
        """Whether an ``Interception`` proxies or rejects anything."""
        has_captures = any(not spec.is_host for spec in self.captures)
        return has_captures or self.sidecar.intercepts_anything or self.sidecar.outbound.otherwise == "reject"
