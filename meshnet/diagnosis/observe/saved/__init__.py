"""The file that ``doctor --save`` writes.

It is one JSON object with these keys:

- ``meshnet_snapshot``: The version of the format: 12.
- ``namespace``: The name, path or pid, which suggested commands use.
- ``rules``: The output of ``iptables-save`` for each family and variant, the output of ``nft``, and the kernel's list
  of base chains.
- ``network``: Interfaces with their addresses and sysctls, routes, policy rules and ipsets.
- ``programs.listeners``, ``programs.connections``: TCP and UDP sockets with their mark, transparency and owner. Of
  similar connections, 50 are kept.
- ``programs.processes``: Each process's pid, short name, user, groups, and whether it has CAP_NET_ADMIN and
  CAP_NET_RAW.
- ``programs.proxy_listeners``: From the configuration of the known proxies: each listener's name, address, transport,
  mode, mark, use of the original addresses, and upstream IP addresses.
- ``programs.traffic``: Up to 96 recent connections from conntrack, half-open sockets and ``--watch``: their addresses
  and ports before and after NAT, and whether they were answered. Only those that doctor examines are kept.
- ``programs.unseen``: What could not be read, and the fix.
- ``cgroups``: Only if a rule matches cgroups: the ids of those that it names, and each process's cgroup.
- ``container_host``: On a Docker or podman host: each container's name, addresses, bridges, MAC addresses, published
  ports, listeners and the name servers that Docker asks for it, and where docker-proxy and tunnel clients connect to.
- ``lost_rules``: The ids of rules that the stored specs need, but the namespace lacks.
- ``pod_state``: For a pod that meshnet has set up: its spec, whether it follows that spec, and why not.
- ``connect_hooks``: The Services whose address an eBPF program replaces, each with the backend that it chose.
- ``recording``: With ``--from``, ``--to`` and ``--watch`` or ``--try``: the question, and the headers, classes of
  messages, traced rules and sockets of its attempts and of the local connections that may relay them. It also has the
  reasons that meshnet's proxies gave for those, which may name a domain. Doctor shows their timeline unless you ask
  about another connection.
- ``proxy_health``: Optional. The state and faults of each ``sidecar``, ``unwrap`` and proxy for ``action: proxy``.
- ``passed_rules``: Optional. Other programs' rules that meshnet's proxy bypasses, each with its fix.
- ``first_bindable_ports``: Optional. The lowest port that each UDP proxy without NET_BIND_SERVICE may bind.
- ``lookup_bypasses``: Optional. Whether systemd-resolved or nscd lets lookups bypass a stored spec.
- ``missing_senders``: Optional. The cgroups, containers and outgoing interfaces of stored specs that no rule can
  select.
- ``seal_drops``: The number of packets that the kill switch stopped, for each kind.
- ``stored_listeners``: How a stored spec tells the proxy to reach the application.
- ``tcp_fwmark_accept``: The sysctl of that name.
- ``conntrack_usage``: The current and the maximum number of entries.
"""

import re

VERSION_KEY = "meshnet_snapshot"


def is_snapshot(text: str) -> bool:
    return bool(re.search(rf'[{{,]\s*"{VERSION_KEY}"\s*:', text)) if VERSION_KEY in text else False
