apiVersion: meshnet/v1
kind: Host
name: allowlist
upstreams: {out: {url: "socks5://192.0.2.1:1080"}}
rules:
- {from: {users: [alice]}, to: {domains: [example.org], ports: [443]}, action: proxy, via: out}
- {from: {users: [alice]}, action: reject}
---
apiVersion: meshnet/v1
kind: Host
name: blocklist
rules:
- {from: {interfaces: [lan0]}, to: {domains: ["*.ads.example"]}, action: reject}
