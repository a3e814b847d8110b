about: The embedded proxy keeps the client's address (Envoy is not needed)
symptom: None. The application sees the client's address.
fix: The same as in source-kept.
sidecar: {kind: embedded}
variants:
  - name: redirect
    spec: {inbound: {mode: redirect, originalSource: true}}
  - name: tproxy
    spec: {inbound: {mode: tproxy, originalSource: true}}
steps:
  - {name: client, do: request, expect: client, through: inbound}
