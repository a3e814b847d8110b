apiVersion: meshnet/v1
kind: Interception
profile: istio
outbound: {excludePorts: [25], excludeGroups: [7]}
dns: {capture: resolvers}
interfaces: {exclude: [eth9], guest: [tap0]}
dropInvalid: true
