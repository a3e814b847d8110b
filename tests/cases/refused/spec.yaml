# Traffic that is neither intercepted nor excluded is rejected.
apiVersion: meshnet/v1
kind: Interception
sidecar: {uids: [1337], gids: [1401], mark: 0x77}
outbound:
  cidrs: [198.51.100.0/24, "2001:db8:2::/64"]
  excludePorts: [80]
  excludeGroups: [500]
  excludeUsers: [{uids: [7], ports: [443], transport: udp}]
  otherwise: reject
interfaces: {exclude: [eth1]}
