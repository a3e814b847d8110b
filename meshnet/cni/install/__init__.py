"""Install the plugin on a node, or print the manifests that do so in a cluster.

A list without ``cniVersion`` gets 0.3.1. The binary is synced to disk before the configuration names it, and replaced
if its digest differs from ``--packed``. The previous version stays until the next upgrade, because it may be running.

``uninstall`` removes the entry from every file in and below the directory of networks, including Multus's copies and
other programs' backups. It keeps the binary while a file there, or in another directory of the runtime or of Multus,
still names it. A file that an earlier release renamed to ``.before-meshnet`` gets its name back with the next
``install`` or ``uninstall``.
"""
