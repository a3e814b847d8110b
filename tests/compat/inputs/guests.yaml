apiVersion: meshnet/v1
kind: Host
name: guests
rules:
- {from: {interfaces: [eth0]}, to: {domains: [open.test]}, action: proxy}
- {from: {interfaces: [eth0]}, action: reject}
