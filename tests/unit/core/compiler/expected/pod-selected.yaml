apiVersion: meshnet/v1
kind: Interception
sidecar: {uids: [], gids: [], mark: 0x100}
inbound: {ports: [80, 9000-9100], tunnelPort: null, connectTo: loopback}
outbound: {cidrs: [10.0.0.0/8], ports: [443], groups: [7], loopbackPorts: [8080]}
enrol: any-segment
