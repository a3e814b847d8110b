# Each of several sidecar uids and gids is recognised, also when it connects to its own pod or as the client.
apiVersion: meshnet/v1
kind: Interception
sidecar: {uids: [1337, 1400], gids: [1337, 1401]}
inbound: {mode: redirect}
