# Defaults for all pods. A pod's annotations override them.
profile: meshnet
inbound: {mode: tproxy}
dropInvalid: true
