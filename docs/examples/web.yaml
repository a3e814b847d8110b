# The containers on br-web reach the network only through redsocks, which takes TCP over IPv4.
#
# DNS goes directly, so the containers' `dns` setting must name a real resolver.
apiVersion: meshnet/v1
kind: Host
name: web
rules:
- {from: {interfaces: [br-web]}, to: {ports: [53]}, transport: udp, action: direct}
- {from: {interfaces: [br-web]}, to: {cidrs: [0.0.0.0/0]}, action: redirect, port: 12345}
- {from: {interfaces: [br-web]}, to: {cidrs: [any, link]}, action: reject}   # the host stays reachable
