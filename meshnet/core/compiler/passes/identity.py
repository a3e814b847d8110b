"""Exempt outbound traffic based on its sender: the sidecar itself, and processes that the spec doesn't select.

The rules allow for this behaviour of the kernel:

- The owner match checks the credentials that a socket was created with, so a proxy must drop root first. It works only
  in OUTPUT and POSTROUTING. Forwarded and kernel-generated packets have no owner.
- The owner match can be added only from the user namespace that owns the network namespace (``owner_check``), and ids
  are that namespace's. Anything else gives EINVAL.
- nft's ``socket cgroupv2 level N != PATH`` skips cgroups less than N levels deep. iptables' ``! --path`` matches them.
- A rule refers to one instance of a cgroup. systemd reuses a cgroup directory that already exists.
"""

from __future__ import annotations

from meshnet.core.compiler.common import captures_dns, sidecar_identities
from meshnet.core.compiler.draft import OUTPUT_CHAIN, REJECT_CHAIN, Draft
from meshnet.core.compiler.owner_groups import unlisted_group_matches
from meshnet.core.rules.extensions.mark import has_mark
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match


def exclude_sidecar(draft: Draft) -> None:
    """Exclude the sidecar's outbound traffic, which would otherwise loop back to it."""
    spec = draft.spec
    for suffix, spec_field, from_sidecar in sidecar_identities(spec):
        draft.add(("nat", OUTPUT_CHAIN), f"out.sidecar.{suffix}", [from_sidecar], Return(), spec_field)
    uses_outbound_mark = spec.inbound.mode == "tproxy" and spec.inbound.active and spec.inbound.own_pod
    if uses_outbound_mark and spec.sidecar.mark is not None:
        # When the sidecar connects to its own pod, a mangle rule replaces sidecar.mark with the outbound mark.
        # The rule above for sidecar.mark then no longer matches, so exclude the outbound mark too.
        to_own_pod: list[Match] = [has_mark(spec.marks.outbound_mark)]
        draft.add(("nat", OUTPUT_CHAIN), "out.sidecar.own-pod", to_own_pod, Return(), "sidecar.mark")


def skip_unlisted_groups(draft: Draft) -> None:
    """Skip interception and DNS capture for processes outside ``outbound.groups``.

    If ``outbound.otherwise`` is "reject", their traffic is rejected instead of being let through.
    """
    included = draft.spec.outbound.groups
    if included == "*":
        return
    target = Jump(REJECT_CHAIN, goto=True) if draft.spec.outbound.otherwise == "reject" else Return()
    for rule_id, matches in unlisted_group_matches(included):
        draft.add(("nat", OUTPUT_CHAIN), rule_id, matches, target, "outbound.groups")
        if captures_dns(draft.spec):
            draft.add(("raw", OUTPUT_CHAIN), rule_id, matches, Return(), "outbound.groups")
