"""Find other programs' rules that stop or reroute a sender, but not meshnet's proxy when it connects for the sender.

The check simulates the loaded rules. It assumes that a relayed name can have any address, and it counts connections
through an upstream too. It doesn't report a rule that also stops the proxy, and it ignores NAT rules. If it can't
simulate a rule, or there are too many to try, the warning says so.
"""
