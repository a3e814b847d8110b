about: The sidecar hides the client's address
symptom: The application sees 127.0.0.6 or ::6 instead of the client's address.
cause: The sidecar opens a second connection to the application, and binds it to 127.0.0.6 or ::6 so that the rules don't intercept it again.
fix: Set inbound.originalSource to true. The sidecar then connects from the client's address, and the rules return the replies to it.
problemVariant: tproxy
fixVariant: source-kept/tproxy
variants:
  - name: redirect
    spec: {inbound: {mode: redirect, originalSource: false}}
  - name: tproxy
    spec: {inbound: {mode: tproxy, originalSource: false}}
steps:
  - {name: client, do: request, expect: passthrough, through: inbound}
