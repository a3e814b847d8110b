"""The sandbox's only exit: TCP, UDP and DNS, directly or through an upstream proxy."""

from meshnet.compat import former_module

__getattr__ = former_module(__name__, "connect")
