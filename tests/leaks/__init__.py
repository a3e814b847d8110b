"""The leak test: disturbances under random specs. ``law`` and ``service`` have the other parts of its target.

`make test-leaks` plays rounds of 120 steps on every backend. A round builds two clients, a host and a server in
namespaces, opens connections, and applies one to three random specs. Each step is one disturbance: a lost conntrack
entry, a stray segment, a closed socket, fragments, another program's rules, a change of the specs under traffic, or a
kill of `apply` or the proxy. A control without meshnet's rules gets the same flows and disturbances. A packet socket
counts what reaches the server's link. The expectations come from the specs' documented meaning, never from the rules.
An echo server stands in for every proxy. The last part disturbs a running `meshnet up`.

- Leak: A packet reached the server's link although the specs proxy or reject its flow. During a change, and after a
  killed one, both the old and the new specs must do so.
- Loss: A direct connection, one from outside or one from before `apply` stopped working, but its twin in the control
  didn't. An open proxied connection must also survive other programs' marks and changes of other specs.
- Fault: A new connection missed its proxy or wasn't refused, or `apply` failed.

The run also fails if a kind of disturbance or check never ran, or if no direct packet was counted. Some packets can't
be told from captured ones, so these cases are not losses:

- A connection from before `apply` may end once its conntrack entry is gone.
- An open DNS flow over UDP is judged again when a spec redirects UDP.
- On an iptables backend, traffic that meets a rule which meshnet can't overrule may be lost, but must not leak. If such
  a rule changes the proxy's mark, the proxy's traffic may be captured. After an early ACCEPT in the mangle table, a
  direct connection that passes through DNAT may be dropped.
- Without an entry, a confined server's data may wait for the client's next packet.
- Under NOTRACK, a confined server's replies may be stopped. So may a closed socket's data, if any user's would be.
- On an iptables backend, the proxy's own UDP may be lost under a NOTRACK rule that was appended since the last `apply`,
  or that is in the other variant.
- Under NOTRACK, or after an early ACCEPT in the iptables that meshnet uses, captured traffic may be lost, but must not
  leak.

Each round's line starts with the options that replay it, which prints its specs and steps. A finding that depends on a
race with `apply` may need several replays. `--checkout` runs `apply` from another checkout, such as an earlier release.

    make test-leaks LEAKS='--seed 1 --backend nftables --replay 7'
    make test-leaks LEAKS='--checkout ../meshnet-0.3.0 --count 2000 --patience 0.5'

`make test-slow` includes a short form, with every kind of disturbance on every backend.
"""
