# With originalSource off, the sidecar connects from the passthrough address.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: redirect, originalSource: false}
