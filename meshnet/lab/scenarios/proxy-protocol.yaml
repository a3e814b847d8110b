about: The sidecar passes the client's address to nginx in a PROXY protocol header
symptom: None, as long as the application supports the PROXY protocol.
fix: None needed. This is an alternative to inbound.originalSource that needs no marks or capabilities.
spec: {inbound: {mode: redirect, originalSource: false}}
sidecar: {addressHeader: proxy-protocol, declared: [{port: 80}]}
application: {kind: nginx, trustedHeader: proxy-protocol}
steps:
  - {name: client, do: request, expect: client, through: inbound}
