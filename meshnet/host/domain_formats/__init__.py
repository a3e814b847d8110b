"""The formats in which lists of domains are published. ``host/domain_list.py`` chooses among them."""
