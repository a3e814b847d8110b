# The sidecar is identified by a socket mark instead of a uid.
apiVersion: meshnet/v1
kind: Interception
sidecar: {uids: [], gids: [], mark: 0x777}
inbound: {mode: redirect}
