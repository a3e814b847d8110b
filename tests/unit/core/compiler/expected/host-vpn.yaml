apiVersion: meshnet/v1
kind: Host
rules:
- {from: {users: [alice]}, to: {interfaces: [wg0]}, action: direct}
- {from: {users: [alice]}, to: {cidrs: [any, link]}, action: reject}
- {from: {containers: [web]}, to: {interfaces: [wg0]}, action: direct}
- {from: {containers: [web]}, action: reject}
