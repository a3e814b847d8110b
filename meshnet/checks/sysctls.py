"""Find the sysctls that defeat the applied specs, for ``status``. A VPN or Docker may set one at any time."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.checks.forwarding import forwarding_warnings
from meshnet.checks.interfaces import br_netfilter_warnings, source_validation_warnings
from meshnet.core.kernel import debug
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.value import replace
from meshnet.host.combined_specs import CombinedSpecs


def sysctl_problems(applied: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each sysctl that makes the kernel drop or misdirect the clients' traffic."""
    combined = applied.as_new()
    # A return path to an application on loopback works with src_valid_mark, so only TPROXY is sure to fail.
    combined.intent = replace(applied.intent, return_path=None)
    for find in (source_validation_warnings, br_netfilter_warnings, forwarding_warnings):
        with debug.suppress(MeshnetError, OSError):  # a setting that can't be read is not known to be wrong
            yield from find(combined)
