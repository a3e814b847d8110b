apiVersion: meshnet/v1
kind: Interception
inbound: {mode: none}
interfaces: {guest: [lan0]}
outbound: {mode: tproxy, udpPort: 15001, originalSource: true, originalPort: true}
