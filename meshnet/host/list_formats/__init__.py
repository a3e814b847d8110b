"""The formats in which lists of addresses are published. ``host/address_list.py`` chooses among them.

In CSV, two addresses in a row are a range if the header says so, as in ``first,last``, if the row has a country code,
or if they start and end blocks of 16 addresses. Later rows then follow. Otherwise the row is an error, because it could
mean two hosts.
"""
