"""Low-level access to the host: namespaces, child processes, netlink and the packet filter tools.

Throughout this package, "the current namespace" is the network namespace of the calling thread.

A namespace has these traps:

- Any process in a pod can take a flock on its namespace's file, so meshnet uses a separate lock file.
- A new veth can lack IPv6 for a second if both ends have the same index (``linkwatch_urgent_event``). Since Linux 6.8,
  a query for that link ends the wait. Until its first event is handled, a link has the state "unknown" and claims to
  run.
- Names read from a namespace can contain anything, even line breaks, and iptables-save prints them unescaped.
"""
