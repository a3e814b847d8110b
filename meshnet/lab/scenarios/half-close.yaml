about: An answer comes over a minute after the client has finished sending
symptom: The answer never arrives, although it does without a sidecar.
cause: Conntrack forgets a half-closed connection after 60 seconds, along with its NAT and its mark. Here a second stands for a minute.
fix: Use meshnet's default profile, which raises that timeout to an hour in the pod.
problemVariant: Istio's rules
fixVariant: redirect
variants:
  - name: Istio's rules
    spec: {profile: istio, inbound: {mode: redirect}}
    outcomes: [{name: late answer, expect: lost, through: inbound}]
  - name: redirect
    spec: {inbound: {mode: redirect, originalSource: true}}
  - name: tproxy
    spec: {inbound: {mode: tproxy, originalSource: true}}
steps:
  - {name: late answer, do: half-close, expect: client, through: inbound}
