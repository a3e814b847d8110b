# With an empty CIDR list, only the listed port is intercepted.
apiVersion: meshnet/v1
kind: Interception
outbound: {cidrs: [], ports: [443]}
