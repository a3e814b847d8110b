# How rules and specs combine. tests/leaks/law/test_table.py holds decide(), the oracle and the kernel to this table.
#
# A spec is a list of rules, and a rule without `from` is for the interface br-lan. A connection has the client, the
# domain below which it looks up a name ("" if it connects by address), the server's network, the port, and the verdict.
# The clients and upstreams are those of tests/leaks/law/world.py. `vpn` lists the clients that are routed through wg0.
# docs/reference/relay.md shows the cases that are `main`.

- title: In a spec, the first rule that matches decides.
  main: true
  specs:
  - - {to: {ports: [443]}, action: proxy, via: socks}
    - {action: reject}
  connections:
  - [phone, "", 203.0.113.0/24, tcp/443, via socks]
  - [phone, "", 203.0.113.0/24, tcp/8080, rejected]

- title: A CIDR allows no name.
  main: true
  specs:
  - - {to: {domains: ["*.a.test"], cidrs: [192.0.2.0/24]}, action: proxy}
    - {action: reject}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, direct]
  - [phone, "", 192.0.2.0/24, tcp/443, direct]
  - [phone, b.test, 192.0.2.0/24, tcp/443, rejected]

- title: An earlier CIDR can reject a name.
  main: true
  specs:
  - - {to: {cidrs: [private]}, action: reject}
    - {action: proxy}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, direct]
  - [phone, a.test, 10.77.0.0/24, tcp/443, rejected]

- title: A CIDR exempts no name from an upstream.
  main: true
  specs:
  - - {to: {cidrs: [private]}, action: direct}
    - {action: proxy, via: socks}
  connections:
  - [phone, "", 10.77.0.0/24, tcp/443, direct]
  - [phone, a.test, 10.77.0.0/24, tcp/443, via socks]

- title: A rejection in any spec wins.
  main: true
  specs:
  - - {action: proxy, via: socks}
  - - {to: {domains: ["*.b.test"]}, action: reject}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, via socks]
  - [phone, b.test, 203.0.113.0/24, tcp/443, rejected]

- title: An exemption holds only in its own spec.
  main: true
  specs:
  - - {action: proxy, via: socks}
  - - {to: {ports: [53, 443]}, action: direct}
    - {action: reject}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, via socks]
  - [phone, a.test, 203.0.113.0/24, tcp/8080, rejected]

- title: A domain exempts a name from an upstream, and a domain's port narrows it.
  specs:
  - - {to: {domains: ["*.a.test", "*.b.test:443"]}, action: direct}
    - {action: proxy, via: socks}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/8080, direct]
  - [phone, b.test, "2001:db8:a::/64", tcp/443, direct]
  - [phone, b.test, 203.0.113.0/24, tcp/8080, via socks]
  - [phone, "", 203.0.113.0/24, udp/443, via socks]

- title: What an upstream can't carry is rejected, and no later rule gets it.
  specs:
  - - {action: proxy, via: web}
    - {action: direct}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, via web]
  - [phone, a.test, 203.0.113.0/24, udp/443, rejected]
  - [phone, "", "2001:db8:a::/64", udp/443, rejected]

- title: Devices by MAC address, devices by IP address and networks share one order.
  specs:
  - - {from: {cidrs: [192.168.1.30, "fd00:1::30"]}, to: {domains: ["*.b.test"]}, action: reject}
    - {from: {macs: ["02:00:00:00:00:30"]}, action: direct}
    - {from: {cidrs: [192.168.2.1, "fd00:2::1"]}, action: direct}
    - {from: {cidrs: [192.168.1.20, "fd00:1::20"]}, to: {ports: [8080]}, action: proxy, via: web}
    - {from: {interfaces: [br-+, guest0]}, action: proxy, via: socks}
  connections:
  - [tv, b.test, 203.0.113.0/24, tcp/443, rejected]
  - [tv, a.test, 203.0.113.0/24, tcp/443, direct]
  - [guest, b.test, 203.0.113.0/24, tcp/443, direct]
  - [phone, b.test, 203.0.113.0/24, udp/443, via socks]
  - [phone, b.test, "2001:db8:a::/64", tcp/8080, via web]
  - [app, b.test, "2001:db8:a::/64", tcp/8080, via socks]

- title: Every key of `from` narrows a rule.
  specs:
  - - {from: {users: [4001, 4003], groups: [4101]}, action: direct}
    - {from: {groups: [4101]}, to: {domains: ["*.b.test"]}, action: reject}
    - {from: {users: [4001-4003]}, action: proxy, via: socks}
  connections:
  - [alice, b.test, 203.0.113.0/24, tcp/443, direct]
  - [bob, b.test, 203.0.113.0/24, tcp/443, rejected]
  - [bob, a.test, 203.0.113.0/24, tcp/443, via socks]
  - [job, b.test, 203.0.113.0/24, tcp/443, via socks]

- title: A spec without domains judges a name by its address.
  specs:
  - - {to: {domains: ["*.a.test"]}, action: proxy}
  - - {to: {cidrs: [198.51.100.0/24, 192.0.2.0/24, "2001:db8:b::/64"]}, action: direct}
    - {action: reject}
  connections:
  - [phone, a.test, 192.0.2.0/24, tcp/443, direct]
  - [phone, a.test, 203.0.113.0/24, tcp/443, rejected]

- title: An upstream beats another spec's direct relay.
  specs:
  - - {action: proxy}
  - - {to: {domains: ["*.a.test"]}, action: proxy, via: web}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, via web]
  - [phone, b.test, 203.0.113.0/24, tcp/443, direct]

- title: Of two specs with upstreams, the one that lists the name wins.
  specs:
  - - {action: proxy, via: socks}
  - - {to: {domains: ["*.a.test"]}, action: proxy, via: web}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, via web]
  - [phone, b.test, 203.0.113.0/24, tcp/443, via socks]

- title: Interfaces confine the kernel's traffic and the proxy's, even after the proxy's rule.
  vpn: [phone]
  specs:
  - - {to: {ports: [443]}, action: proxy}
    - {to: {interfaces: [wg0]}, action: direct}
    - {action: reject}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, direct]
  - [phone, "", 203.0.113.0/24, tcp/8080, direct]
  - [tv, "", 203.0.113.0/24, tcp/443, rejected]
  - [tv, "", 203.0.113.0/24, tcp/8080, rejected]

- title: Another spec's interfaces confine the way to an upstream.
  vpn: [phone]
  specs:
  - - {action: proxy, via: socks}
  - - {to: {interfaces: [wg0]}, action: direct}
    - {action: reject}
  connections:
  - [phone, "", 203.0.113.0/24, tcp/443, via socks]
  - [tv, "", 203.0.113.0/24, tcp/443, rejected]

- title: A later CIDR doesn't reject a relayed name.
  specs:
  - - {to: {domains: ["*.a.test"]}, action: proxy}
    - {to: {cidrs: [private]}, action: reject}
  connections:
  - [phone, a.test, 10.77.0.0/24, tcp/443, direct]
  - [phone, b.test, 10.77.0.0/24, tcp/443, rejected]

- title: With real addresses, even a later CIDR rejects a name.
  names: {addresses: real}
  specs:
  - - {to: {domains: ["*.a.test"]}, action: direct}
    - {to: {cidrs: [private]}, action: reject}
    - {action: reject}
  connections:
  - [phone, a.test, 203.0.113.0/24, tcp/443, direct]
  - [phone, a.test, 10.77.0.0/24, tcp/443, rejected]
  - [phone, "", 203.0.113.0/24, tcp/443, rejected]
