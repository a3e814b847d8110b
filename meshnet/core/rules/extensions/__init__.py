"""One module per iptables match or target, together with its nftables equivalent.

To add one, such as ``-m hashlimit``:

1. Create ``core/rules/extensions/hashlimit.py`` with a value class and a parser. The class implements ``to_iptables``,
   ``to_nft`` and ``build_test``, which ``core/rules/match.py`` and ``contexts.py`` document. If the match can't be
   simulated, return ``simulator.custom_test(…)`` from ``build_test`` and set ``may_be_undecided``.
2. Import the module in ``core/rules/registry.py``.
3. List its options in ``core/rules/iptables/vocabulary.py``, and its text in ``iptables -L`` in ``prose.py``.
4. Add a row to ``tests/extensions.py``. The tests parse and render each row, and load it with the real tools.
5. If the compiler uses it, list its modules in ``core/model/features.py``, and run ``make docs``.
"""
