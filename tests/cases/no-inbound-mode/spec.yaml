# Inbound interception is disabled.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: none}
