apiVersion: meshnet/v1
kind: Host
proxy: {marks: [255]}
rules:
- {from: {macs: ["02:00:00:00:00:50"]}, action: direct}
- {from: {interfaces: [lan0]}, to: {ports: [53]}, transport: all, action: redirect, port: 53}
- {to: {cidrs: [private]}, action: direct}
- {from: {interfaces: [lan0]}, action: tproxy, port: 12345}
- {from: {users: ["*"]}, to: {ports: [53]}, action: tproxy, port: 12345}
