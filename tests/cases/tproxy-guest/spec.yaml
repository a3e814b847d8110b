# Traffic from a virtual machine follows the outbound settings. If it is not intercepted, it is forwarded.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: tproxy}
interfaces: {guest: [tap+, vm0, vm9]}
outbound: {cidrs: [203.0.113.0/24, "2001:db8:1::/64"], ports: [9090], excludePorts: [8080]}
