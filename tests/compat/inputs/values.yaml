image: registry.example.com/meshnet:1
profile: k3s
interception: {profile: meshnet, inbound: {excludePorts: [22]}}
excludeNamespaces: [kube-system, tools]
logLevel: warn
backend: nftables
taint: example.com/no-mesh
repair: label
surge: false
