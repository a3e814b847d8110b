# The listed ports are intercepted for every destination except loopback and the pod's own addresses.
apiVersion: meshnet/v1
kind: Interception
outbound: {cidrs: [198.51.100.0/24, "2001:db8:2::/64"], ports: [443, "8000-9999"]}
