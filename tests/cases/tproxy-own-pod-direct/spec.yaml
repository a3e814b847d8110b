# The proxy forwards connections to the pod's own address, from any port and without a mark.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: tproxy, ownPod: false}
sidecar: {uids: [1337], gids: [], mark: 0x53b}
