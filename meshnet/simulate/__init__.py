"""Simulate how the kernel handles a packet, given a rule set and a description of the namespace."""
