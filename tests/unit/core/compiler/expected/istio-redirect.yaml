apiVersion: meshnet/v1
kind: Interception
profile: istio
inbound: {mode: redirect, ports: [80], originalSource: false}
outbound: {cidrs: [10.0.0.0/8], ports: [443], groups: [7]}
dns: {capture: all}
