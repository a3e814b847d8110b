apiVersion: meshnet/v1
kind: Interception
families: [ipv4, ipv6]
interfaces: {guest: [lan0]}
outbound: {mode: tproxy, originalSource: true, udpPort: 15001}
