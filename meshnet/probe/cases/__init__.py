"""Choose the probes for a spec, and the outcome that each one should have.

These cases are listed as "not probed", and don't fail:

- An interface is down, is a port of a bridge, or lacks an address that ``redirect`` needs.
- No probe can reach a rule, for example because an earlier rule covers it or its cgroup doesn't exist.
- meshnet's proxy isn't running, doesn't answer, or is from another version.
- The answers of resolvers and upstreams, the addresses that ``names.addresses: real`` admits, and the interface that
  leads to an upstream with a host name.
- A packet never reaches its ``reject`` rule, because forwarding is off or a firewall drops it first. This does fail if
  ``diff`` shows a change.
- A firewall stops the probes for older connections and reused ports, although ``diff`` shows no change.
- With ``--peer``, the kill switch isn't probed for local clients, because their segments could take a real route.
"""
