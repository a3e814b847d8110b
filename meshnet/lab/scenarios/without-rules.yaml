about: A pod without rules or a sidecar, as a baseline
symptom: None. The application sees the client's address.
fix: None needed.
sidecar: {kind: none}
backends: [iptables-legacy]
steps:
  - {name: client, do: request, expect: client}
