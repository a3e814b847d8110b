# All defaults: TPROXY for inbound traffic, REDIRECT for outbound, and a sidecar that runs as uid and gid 1337.
apiVersion: meshnet/v1
kind: Interception
