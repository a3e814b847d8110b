"""The lab's results as text, JSON and a page."""

from meshnet.compat import former_module

__getattr__ = former_module(__name__, "files")
