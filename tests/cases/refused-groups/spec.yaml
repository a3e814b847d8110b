# Traffic from unlisted groups is rejected, and so are their DNS queries.
apiVersion: meshnet/v1
kind: Interception
outbound: {groups: [500], excludePorts: [80], otherwise: reject}
dns: {capture: all}
