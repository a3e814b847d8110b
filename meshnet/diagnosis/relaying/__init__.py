"""Find other programs' rules that stop or reroute a sender, but not meshnet's proxy when it connects for the sender."""
