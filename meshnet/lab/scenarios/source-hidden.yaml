about: The sidecar hides the client's address
symptom: The application sees 127.0.0.6 or ::6 instead of the client's address.
fix: Set inbound.originalSource, as in source-kept.
problemVariant: tproxy
fixVariant: source-kept/tproxy
variants:
  - name: redirect
    spec: {inbound: {mode: redirect, originalSource: false}}
  - name: tproxy
    spec: {inbound: {mode: tproxy, originalSource: false}}
steps:
  - {name: client, do: request, expect: passthrough, through: inbound}
