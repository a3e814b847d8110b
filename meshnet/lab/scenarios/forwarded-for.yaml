about: The sidecar passes the client's address to nginx in X-Forwarded-For
symptom: None, as long as the application speaks HTTP and trusts the header.
fix: None needed. This is an alternative to inbound.originalSource that needs no marks or capabilities.
spec: {inbound: {mode: redirect, originalSource: false}}
sidecar: {addressHeader: x-forwarded-for, declared: [{port: 80}]}
application: {kind: nginx, trustedHeader: x-forwarded-for}
steps:
  - {name: client, do: request, expect: client, through: inbound}
