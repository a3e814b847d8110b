"""Namespaces, clients and servers for the lab, the pytest plugin and the tests."""
