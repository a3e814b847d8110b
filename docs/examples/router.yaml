# A NAT router sends its clients through v2ray, and their DNS queries through dnsmasq. One device goes direct.
# Start dnsmasq on the router, and give v2ray.json the same port and mark.
#
# `private` doesn't include a delegated IPv6 prefix. To keep your own networks direct, write [private, attached], and install
# the systemd service, which follows the prefix when it changes.
apiVersion: meshnet/v1
kind: Host
name: router
proxy: {marks: [255]}
rules:
- {from: {macs: ["02:00:00:00:00:50"]}, action: direct}
- {from: {interfaces: [br-lan]}, to: {ports: [53]}, transport: all, action: redirect, port: 53}
- {to: {cidrs: [private]}, action: direct}
# - {to: {files: [direct.txt]}, action: direct}   # one network on each line
# - {from: {interfaces: [br-lan]}, to: {ports: [443]}, transport: udp, action: reject}   # QUIC
- {from: {interfaces: [br-lan]}, action: tproxy, port: 12345}
- {from: {users: ["*"]}, to: {ports: [53]}, action: tproxy, port: 12345}   # dnsmasq's own queries
