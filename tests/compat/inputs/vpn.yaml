apiVersion: meshnet/v1
kind: Host
name: vpn
rules:
- {from: {users: [1000]}, to: {interfaces: [wg0]}, action: direct}
- {from: {users: [1000]}, action: reject}
