about: A SYN cookie takes a client past the sidecar
symptom: In a burst, clients are reset, or reach the application without the sidecar and its mutual TLS.
cause: With a full backlog, the kernel keeps no socket for a handshake. Istio's TPROXY rules then leave its last ACK to the application's listener.
fix: Use meshnet's default profile, which hands every segment of an intercepted connection to the sidecar.
problemVariant: Istio's rules
fixVariant: tproxy
sysctls: [net/ipv4/tcp_syncookies=2]  # always, instead of only with a full backlog
application: {listens: pod}
variants:
  - name: Istio's rules
    spec: {profile: istio, inbound: {mode: tproxy, originalSource: true}}
    sidecar: {uid: 0, gid: 1337}  # any other user causes the loop of istio-profile
    outcomes: [{name: request, expect: client, through: direct}]
  - name: tproxy
    spec: {inbound: {mode: tproxy, originalSource: true}}
steps:
  # A listener accepts cookies only if it has sent one lately.
  - {name: request within the pod, origin: pod, expect: pod, through: direct}
  - {name: request, expect: client, through: inbound}
