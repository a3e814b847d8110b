apiVersion: meshnet/v1
kind: Interception
inbound: {mode: redirect, validationPort: 15002, excludeSources: [node]}
outbound: {excludePorts: [25], excludeCidrs: [10.96.0.1], excludeGroups: [7], excludeUsers: [{uids: [5], ports: [53]}]}
dns: {capture: resolvers}
interfaces: {exclude: [eth9], guest: [tap0]}
dropInvalid: true
