"""The policy test: random specs through the real proxy.

The first part of `make test-leaks` checks that a restriction never opens anything. A round builds a router with users,
two LANs, a container, an uplink and a VPN. It draws routing rules, another program's firewall, and one to three specs
from all fields, and starts `meshnet up`. It then makes 160 attempts by name and by address, over TCP and UDP in both
families. The VPN goes down or comes up before the last third. The rounds take turns on the backends.

Each attempt has its own name and server address, so the far end can tell whose packet or query it sees. The resolvers,
upstreams and container engine are stand-ins. `tests/leaks/law/oracle.py` reads the specs without any of meshnet's code,
and a control without meshnet checks the test's model of the routes and the firewall.

- Leak: Traffic reached a rejected address, missed its upstream, left by another interface than without meshnet, or
  passed a firewall rule that no warning names. Or a resolver saw a rejected name, or was asked directly for one with
  `via`.
- Loss: An attempt got no answer, although the specs, the routes and the firewall allow both it and its lookup.
- Fault: A command failed, or printed a traceback.

The host's own resolver may get the lookups of allowed names even if the sender can't reach it. A new field of a `Host`
fails a test until `tests/leaks/law/specs.py` draws it. `make test-slow` plays four rounds. To keep a round that has
found a fault, replay it with `--save tests/leaks/law/regressions/NAME.yaml`.

    make test-leaks LAW='--seed 1 --backend nftables --replay 7'    # prints the round's specs and meshnet's output
    make test-leaks LAW='--checkout ../meshnet-0.4.0 --count 1000'
"""
