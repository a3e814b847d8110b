"""Apply iptables, nft and ipset commands to tables that start empty.

These commands are read:

- ``iptables``, ``ip6tables``: ``-A``, ``-I``, ``-R``, ``-D``, ``-C``, ``-N``, ``-E``, ``-X``, ``-F``, ``-P``, ``-Z``,
  ``-L`` and ``-S``. ``iptables-legacy`` and ``iptables-nft`` have separate tables.
- ``iptables-restore``: With ``--noflush``, ``--table`` and ``--test``. Each table is loaded completely or not at all.
- ``nft``: ``add`` (also implied), ``create``, ``insert``, ``replace``, ``rename``, ``delete``, ``flush`` and ``list``,
  with ``-f`` and ``-c``. Each call is one transaction. A handle works only if the table was built by single commands
  without anonymous sets.
- ``ipset``: ``create``, ``add``, ``del``, ``flush``, ``swap``, ``destroy`` and ``restore``.

A command that the tool would reject changes nothing, and ends the script under ``set -e``. Examples are a jump to a
missing chain, a position after the end of a chain, and ``-m owner`` in ``INPUT``. A note names the line, unless the
command only creates or removes a chain, or removes rules. A malformed rule is refused, and so is a script that needs
the chains of Docker, Kubernetes or ufw, or that changes one table with both ``nft`` and ``iptables``.
"""
