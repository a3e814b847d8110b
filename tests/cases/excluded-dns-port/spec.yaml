# Excluding port 53 disables DNS capture for both TCP and UDP.
apiVersion: meshnet/v1
kind: Interception
outbound: {excludePorts: [53]}
dns: {capture: all}
