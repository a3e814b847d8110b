"""Explain, compare and check netfilter rules, from a file or a running pod, whichever tool wrote them."""
