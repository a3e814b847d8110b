apiVersion: meshnet/v1
kind: Interception
inbound: {mode: none}
outbound: {users: [alice], cidrs: [10.0.0.0/8], otherwise: reject}
---
apiVersion: meshnet/v1
kind: Host
name: names
rules:
- {from: {users: [alice]}, to: {domains: [direct.example]}, action: direct}
- {from: {users: [alice]}, to: {domains: ["*.example"]}, action: proxy}
