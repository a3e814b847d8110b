apiVersion: meshnet/v1
kind: Host
names: {addresses: real}
rules:
- {from: {interfaces: [lan0]}, to: {domains: [example.org, "example.net:443"]}, action: direct}
- {from: {interfaces: [lan0]}, action: reject}
