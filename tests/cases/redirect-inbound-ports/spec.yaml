# Only the listed ports and ranges are intercepted. Clients and the sidecar reach other ports directly.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: redirect, ports: [80, "8000-8999"], excludePorts: [8080], tunnelPort: 9090}
outbound: {excludePorts: [9090]}
