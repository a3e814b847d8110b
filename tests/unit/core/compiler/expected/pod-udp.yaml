apiVersion: meshnet/v1
kind: Interception
inbound: {udpPort: 15006, udpPorts: [443]}
outbound: {mode: tproxy, udpPort: 15001, otherwise: reject, excludePorts: [25]}
dns: {capture: all}
interfaces: {exclude: [eth9]}
