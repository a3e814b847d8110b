# User 1000 reaches the network only through redsocks, which takes TCP over IPv4. Run redsocks as another user.
#
# Set RES_OPTIONS=use-vc in the user's environment, so that glibc sends DNS over TCP. redsocks's dnstc asks UDP clients to do
# that, but glibc ignores its reply, and dnstc ignores queries with EDNS or the AD flag.
# /etc/resolv.conf must name a server on another host, because a local resolver would leak the names.
apiVersion: meshnet/v1
kind: Host
name: one-user
rules:
- {from: {users: [1000]}, to: {cidrs: [0.0.0.0/0]}, action: redirect, port: 12345}
- {from: {users: [1000]}, to: {cidrs: [0.0.0.0/0], ports: [53]}, transport: udp, action: redirect, port: 5300}
- {from: {users: [1000]}, to: {cidrs: [host], ports: [53]}, action: reject}   # a local resolver would ask for the user
- {from: {users: [1000]}, to: {cidrs: [any, link]}, action: reject}
