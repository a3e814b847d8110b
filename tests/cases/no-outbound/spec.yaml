# Outbound interception is disabled.
apiVersion: meshnet/v1
kind: Interception
outbound: {mode: none}
