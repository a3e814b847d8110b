"""Read, write and trace rules with iptables, nft and ipset.

The tools have these traps, as observed with iptables 1.8.9:

- iptables-restore is atomic per table and family, so the caller must roll back a partial change.
- Listing legacy tables creates them, and they can't be deleted, so empty ones don't show which variant is in use.
  ``/proc/net/ip_tables_names`` creates none. Root in a user namespace can read it only if the uid map is older than the
  network namespace.
- Both variants can be active at once. Of two hooks with one priority, the one registered last runs first.
- The legacy lock file is shared across network namespaces, so meshnet uses a private one for another namespace.
- iptables-nft-save prints a table as empty if it can't represent it, adds a comment, and exits with 0. It also prints
  built-in chains that don't exist yet.
- Deletions in nf_tables wait for an RCU grace period, and release ipsets later still, so ``destroy`` can fail with "in
  use".
- Different versions of iptables and nft print the same rule differently.
- The tools accept malformed addresses. ``010.0.0.1`` becomes ``8.0.0.1``, and host bits are cleared.
- iptables-nft needs the nft_compat and xt_* modules, which RHEL 10 ships in kernel-modules-extra.

Tracing has two more:

- ``meta nftrace set 1`` also traces iptables-legacy, to the namespace's netfilter logger. That log shows the mark
  before each rule, and nftables events the mark after it.
- Linux 5.10 and 6.1 report a ``return`` rule as the end of its chain, but with the rule's handle.
"""
