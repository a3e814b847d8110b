about: A client connects to a port on which the application doesn't listen
symptom: The connection succeeds and is then reset, so a TCP health check passes although the application is down.
cause: The sidecar accepts the connection before it connects to the application.
fix: Set inbound.refuseClosedPorts. The rules then look for the application's listener, and refuse the SYN if there is none.
problemVariant: accepted by the sidecar
fixVariant: tproxy
variants:
  - name: accepted by the sidecar
    spec: {inbound: {mode: tproxy}}
    outcomes: [{name: closed port, expect: reset, through: inbound}]
  - name: tproxy
    spec: {inbound: {mode: tproxy, refuseClosedPorts: true}}
  - name: redirect
    spec: {inbound: {mode: redirect, originalSource: true, refuseClosedPorts: true}}
steps:
  - {name: closed port, port: 81, expect: refused, through: direct}
  - {name: open port, expect: client, through: inbound}
