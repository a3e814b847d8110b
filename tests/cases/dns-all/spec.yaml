# All DNS queries over UDP and TCP go to the DNS proxy, except the sidecar's.
apiVersion: meshnet/v1
kind: Interception
sidecar: {uids: [1337], gids: [1401]}
dns: {capture: all}
