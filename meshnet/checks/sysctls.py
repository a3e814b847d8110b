"""Find the sysctls that defeat the applied specs, for ``status``. A VPN or Docker may set one at any time."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.checks.forwarding import forwarding_warnings
from meshnet.checks.interfaces import br_netfilter_warnings, source_validation_warnings
from meshnet.core.kernel import debug
from meshnet.core.kernel.facts import read_mark_sysctls
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.warnings import FWMARK_ACCEPT, SRC_VALID_MARK
from meshnet.host.combined_specs import CombinedSpecs


def sysctl_problems(applied: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each sysctl that makes the kernel drop or misdirect the clients' traffic."""
    combined = applied.as_new()
    # A return path to an application on loopback works with src_valid_mark, so only TPROXY is sure to fail.
    combined.intent = replace(applied.intent, return_path=None)
    for find in (source_validation_warnings, br_netfilter_warnings, forwarding_warnings):
        with debug.suppress(MeshnetError, OSError):  # a setting that can't be read is not known to be wrong
            yield from find(combined)


def late_sysctl_problems(session: Session) -> Iterator[str]:
    """Yield a message if a sysctl was enabled after a pod's rules were written, and breaks its inbound TPROXY."""
    enabled = [name for name in read_mark_sysctls() if name.endswith((SRC_VALID_MARK, FWMARK_ACCEPT))]
    enabled = [name for name in enabled if not name.startswith("net.ipv4.conf.default.")]  # only for new interfaces
    if not enabled:
        return
    rule_ids = find_rule_ids("\n".join(session.installed_plan().rules()))
    marks_arrivals = any(rule_id.is_step(("tproxy", "mark")) for rule_id in rule_ids)
    if marks_arrivals and not any(rule_id.is_unmarked_capture for rule_id in rule_ids):
        settings = printable(", ".join(f"{name}=1" for name in enabled), 300)
        yield (
            f"the rules were written without the sysctl {settings}, with which the kernel loses inbound connections. "
            "Set that to 0, or apply the pod's spec again"
        )
