apiVersion: meshnet/v1
kind: Host
proxy: {groups: [1337], originalSource: true, originalPort: true}
rules:
- {from: {interfaces: [lan0]}, action: tproxy, port: 15001}
