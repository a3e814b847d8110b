apiVersion: meshnet/v1
kind: Host
name: office
upstreams:
  far: {url: "http://127.0.0.1:3128", user: alice, passwordFile: far.secret}
  socks: {url: "socks5://127.0.0.1:1080"}
rules:
- {from: {users: [65534]}, to: {domainFiles: [ads.txt]}, action: reject}
- {from: {users: [65534]}, to: {domains: ["*.wiki.test"]}, action: direct}
- {from: {users: [65534]}, to: {domains: ["mail.test:25"]}, action: proxy, via: socks}
- {from: {users: [65534]}, action: proxy, via: far}
