"""The CNI plugin, its installer and node agent, and the repair of pods that started without it.

Runtimes and other plugins have these traps:

- ``ctr``, and containerd's CRI on its second DEL, call DEL with an empty CNI_NETNS.
- In version 1.1.1, portmap's CHECK fails if any port is mapped, and the firewall plugin lacks CNI version 0.3.1.
- Without ``cniVersion``, a network has version 0.1.0, in which plugins don't receive each other's results.
- podman 4 stops a container with the configuration cached in ``/var/lib/cni/results``. If one of those plugins is gone,
  the address is never released, but podman exits with 0.
- Debian's containerd looks for plugins only in ``/usr/lib/cni``, whereas most networks install them in
  ``/opt/cni/bin``.
- If the host has loaded ``br_netfilter``, bridges in new namespaces use it too. Packets that were DNATed to a service
  then never reach POSTROUTING.
"""
