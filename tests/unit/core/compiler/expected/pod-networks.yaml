apiVersion: meshnet/v1
kind: Interception
inbound: {mode: redirect, udpPort: 15006, udpPorts: "*", excludeSources: [10.1.0.0/16]}
interfaces: {networks: [{interface: br0, cidrs: [172.17.0.0/16]}]}
dns: {capture: all}
