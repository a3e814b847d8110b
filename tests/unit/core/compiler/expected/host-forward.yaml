apiVersion: meshnet/v1
kind: Host
rules:
- {to: {cidrs: [host], ports: [443]}, from: {interfaces: [wan0, lan0]}, action: forward, address: 192.168.1.5, port: 8443, hairpin: true}
