about: A pod without rules or a sidecar, as a baseline
symptom: The application sees the client's address.
fix: Nothing needs fixing.
sidecar: {kind: none}
backends: [iptables-legacy]
steps:
  - {name: client, do: request, expect: client}
