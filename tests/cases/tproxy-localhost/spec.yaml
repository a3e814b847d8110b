# The application listens only on localhost, so the sidecar connects to it there. Clients see no difference.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: tproxy, ports: [80], connectTo: loopback}
