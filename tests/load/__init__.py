"""The load test: no proxy loses a connection.

`make test-load` shares its count among all setups, both families and every backend. The setups are the embedded proxy
and Envoy as sidecars in both modes, nginx and HAProxy as front proxies, and all four on a gateway. To give one setup
the whole load:

    make test-load LOAD='sidecar-envoy-tproxy --family 6 --backend nftables'

The mix has short, held, half-closed and reset connections, closes from either side, transfers of up to 1 MiB, and UDP
where the proxy serves it. Some clients take the very port that the server has just seen. Each answer must have the
request's payload and the client's address. The same mix also runs without rules or a proxy, and only what that control
delivers counts as lost. No time is measured. `make test-slow` includes a short form.
"""
