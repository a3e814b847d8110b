about: An out-of-window TCP segment, such as a late duplicate, arrives on an open connection
symptom: Conntrack marks the segment invalid and skips NAT for it. With REDIRECT, the pod then resets the connection.
fix: Set dropInvalid, or use TPROXY, which needs no NAT.
problemVariant: redirect
fixVariant: redirect, dropInvalid
variants:
  - name: redirect
    spec: {inbound: {mode: redirect, originalSource: false}}
    outcomes: [{name: second request, expect: reset}]
  - name: "redirect, dropInvalid"
    spec: {inbound: {mode: redirect, originalSource: false}, dropInvalid: true}
  - name: tproxy
    spec: {inbound: {mode: tproxy, originalSource: false}}
steps:
  - {name: first request, do: open, connection: first, expect: passthrough}
  - {name: stray segment, do: out-of-window, connection: first}
  - {name: second request, do: reuse, connection: first, expect: passthrough}
