# An empty port list disables inbound interception. Outbound traffic is still intercepted.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: redirect, ports: []}
