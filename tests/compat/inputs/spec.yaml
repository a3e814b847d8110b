apiVersion: meshnet/v1
kind: Interception
name: web
families: [ipv4, ipv6]
inbound: {mode: tproxy, ports: [80], originalSource: true}
outbound: {excludeCidrs: [198.51.100.0/24]}
interfaces: {exclude: [eth9]}
