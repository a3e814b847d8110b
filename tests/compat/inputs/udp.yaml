apiVersion: meshnet/v1
kind: Interception
families: [ipv4, ipv6]
inbound: {mode: redirect, originalSource: true, udpPort: 15006, udpPorts: [443]}
