"""Routes, links, sockets and connections, over netlink."""

from meshnet.compat import former_module

__getattr__ = former_module(__name__, "client")
