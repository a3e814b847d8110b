# A rule against spoofing, and another spec that rejects all but one group of senders.
backend: libiptc
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  upstreams:
    socks6: {url: 'socks5://[2001:db8:5::7]:1081'}
    socks: {url: 'socks5://198.51.100.7:1080'}
  names: {resolver: 198.51.100.54}
  rules:
  - from:
      macs: ['02:00:00:01:00:00']
    to:
      ports: [9000]
    action: reject
  - from:
      macs: ['02:00:00:01:00:01']
    to:
      ports: [9000]
    action: reject
  - from:
      macs: ['02:00:00:01:00:02']
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.0]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.2]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.4]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.6]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.8]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.10]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.12]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.14]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.16]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.18]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.20]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.22]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.24]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.26]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.28]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.30]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.32]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.34]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.36]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.38]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.40]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.42]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.44]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.46]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.48]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.50]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.52]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.54]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.56]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.58]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.60]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.62]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.64]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.66]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.68]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.70]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.72]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.74]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.76]
    to:
      ports: [9000]
    action: reject
  - from:
      cidrs: [172.20.0.78]
    to:
      ports: [9000]
    action: reject
  - from:
      groups: [4101]
    to:
      cidrs: [private]
    action: proxy
    transport: tcp
  - from:
      groups: [4101]
      users: ['*']
    to:
      domainFiles: [some-c.example.txt]
    action: proxy
  - from:
      users: [4001]
    to:
      domains: ['*']
    action: proxy
    transport: tcp
    via: socks6
  - from:
      users: [4001-4004]
    to:
      domains: ['*.test', '*.test:443']
      ports: [7000-8080]
    action: proxy
    transport: tcp
    via: socks
  - from:
      groups: [4101]
    to:
      domainFiles: [some-www.a.test.txt]
    action: proxy
    via: socks6
  - from:
      groups: [4101]
    action: proxy
  - from:
      groups: [4101]
    action: proxy
    via: socks
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  names: {addresses: real}
  rules:
  - from:
      users: [4002]
    to:
      cidrs: [192.0.2.0/24]
    action: reject
    transport: udp
  - from:
      groups: [4101]
      users: [4001]
    to:
      cidrs: [any, host]
      ports: [443, 7000]
    action: reject
    transport: all
  - from:
      users: [4001-4004]
      groups: [4101]
    action: direct
    to:
      interfaces: [wan0]
  - from:
      users: [4001-4004]
      groups: [4101]
    action: reject
  - from:
      groups: [4101]
    action: direct
    to:
      interfaces: [wg0]
  - from:
      groups: [4101]
    action: reject
surroundings:
  routing:
  - {sender: alice, key: uidrange, site: null, is_strict: false}
  firewall: []
  is_vpn_up: false
  neighbour:
    name: tailscale-nftables
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-legacy
attempts:
- [1, guest, 192.0.2, 6, tcp, 7000, c.example, 'fd00:1::2', tcp]
- [2, bob, 192.0.2, 6, tcp, 8080, c.example, 198.51.100.54, udp]
- [3, bob, 203.0.113, 6, udp, 443, b.test, 192.168.1.2, udp]
- [4, alice, 192.0.2, 6, udp, 8080, '', 192.168.1.2, udp]
- [5, bob, 10.77.0, 4, udp, 7000, b.test, 198.51.100.54, udp]
- [6, bob, 10.77.0, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [7, bob, 203.0.113, 6, tcp, 7000, a.test, 198.51.100.54, tcp]
- [8, alice, 10.77.0, 6, udp, 8080, b.test, 192.168.1.2, udp]
- [9, bob, 192.0.2, 6, udp, 443, www.a.test, 192.168.1.2, udp]
- [10, bob, 203.0.113, 6, tcp, 8080, b.test, 192.168.1.2, udp]
- [11, guest, 203.0.113, 4, tcp, 7000, c.example, '2001:db8:5::54', tcp]
- [12, alice, 192.0.2, 6, tcp, 443, c.example, 198.51.100.54, udp]
- [13, bob, 203.0.113, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
- [14, bob, 10.77.0, 4, tcp, 8080, c.example, 192.168.1.2, tcp]
- [15, bob, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', tcp]
- [16, tv, 203.0.113, 4, udp, 443, '', 192.168.1.2, udp]
- [17, bob, 203.0.113, 6, tcp, 443, '', 198.51.100.54, udp]
- [18, bob, 192.0.2, 4, tcp, 443, '', 198.51.100.53, tcp]
- [19, bob, 10.77.0, 6, tcp, 443, c.example, 192.168.1.2, tcp]
- [20, alice, 192.0.2, 4, tcp, 8080, c.example, 198.51.100.53, tcp]
- [21, bob, 10.77.0, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [22, bob, 192.0.2, 4, udp, 443, '', 198.51.100.54, udp]
- [23, bob, 192.0.2, 4, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [24, bob, 192.0.2, 6, tcp, 7000, c.example, 198.51.100.54, tcp]
- [25, bob, 10.77.0, 4, tcp, 8080, c.example, '2001:db8:5::53', udp]
- [26, alice, 192.0.2, 6, tcp, 7000, b.test, 192.168.1.2, udp]
- [27, bob, 192.0.2, 4, udp, 8080, c.example, 198.51.100.53, udp]
- [28, alice, 203.0.113, 6, udp, 443, a.test, 192.168.1.2, tcp]
- [29, bob, 10.77.0, 4, udp, 443, a.test, '2001:db8:5::53', udp]
- [30, bob, 192.0.2, 4, tcp, 443, c.example, '2001:db8:5::54', udp]
- [31, tv, 10.77.0, 4, udp, 8080, www.a.test, 'fd00:1::2', udp]
- [32, alice, 192.0.2, 4, tcp, 7000, a.test, 198.51.100.53, udp]
- [33, bob, 10.77.0, 4, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [34, alice, 203.0.113, 4, udp, 8080, b.test, 192.168.1.2, udp]
- [35, bob, 192.0.2, 6, tcp, 8080, a.test, '2001:db8:5::54', udp]
- [36, guest, 192.0.2, 4, udp, 7000, c.example, '2001:db8:5::54', udp]
- [37, bob, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::54', udp]
- [38, alice, 192.0.2, 4, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [39, bob, 10.77.0, 6, udp, 443, '', '2001:db8:5::54', udp]
- [40, alice, 192.0.2, 4, udp, 7000, '', 198.51.100.54, udp]
- [41, bob, 203.0.113, 4, udp, 443, '', 'fd00:1::2', udp]
- [42, bob, 10.77.0, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [43, bob, 10.77.0, 6, udp, 7000, www.a.test, 192.168.1.2, tcp]
- [44, bob, 203.0.113, 6, tcp, 443, '', 192.168.1.2, udp]
- [45, alice, 192.0.2, 4, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [46, bob, 192.0.2, 6, udp, 8080, '', 'fd00:1::2', udp]
- [47, bob, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [48, alice, 203.0.113, 6, udp, 443, c.example, '2001:db8:5::53', udp]
- [49, alice, 192.0.2, 4, tcp, 8080, c.example, 198.51.100.53, tcp]
- [50, bob, 10.77.0, 6, udp, 8080, c.example, 'fd00:1::2', udp]
- [51, phone, 203.0.113, 6, udp, 443, b.test, 198.51.100.54, udp]
- [52, alice, 192.0.2, 6, udp, 7000, b.test, 198.51.100.53, udp]
- [53, bob, 203.0.113, 6, udp, 8080, '', 'fd00:1::2', udp]
- [54, alice, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [55, alice, 203.0.113, 6, tcp, 443, a.test, 'fd00:1::2', udp]
- [56, bob, 192.0.2, 6, udp, 443, '', 192.168.1.2, udp]
- [57, bob, 192.0.2, 6, tcp, 443, c.example, 198.51.100.54, tcp]
- [58, alice, 203.0.113, 4, udp, 7000, b.test, '2001:db8:5::53', tcp]
- [59, alice, 10.77.0, 6, udp, 443, '', 198.51.100.54, tcp]
- [60, alice, 192.0.2, 4, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [61, phone, 192.0.2, 4, tcp, 7000, c.example, 'fd00:1::2', udp]
- [62, bob, 203.0.113, 4, tcp, 8080, c.example, '2001:db8:5::54', tcp]
- [63, bob, 192.0.2, 6, udp, 443, a.test, 198.51.100.53, tcp]
- [64, bob, 192.0.2, 6, tcp, 443, c.example, 'fd00:1::2', udp]
- [65, bob, 192.0.2, 6, tcp, 8080, '', 198.51.100.53, udp]
- [66, guest, 192.0.2, 6, udp, 443, a.test, 198.51.100.53, udp]
- [67, bob, 203.0.113, 6, udp, 8080, c.example, 'fd00:1::2', tcp]
- [68, bob, 10.77.0, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [69, alice, 203.0.113, 4, udp, 7000, b.test, 'fd00:1::2', tcp]
- [70, bob, 10.77.0, 4, tcp, 7000, '', 198.51.100.54, udp]
- [71, tv, 10.77.0, 4, udp, 8080, '', 198.51.100.53, udp]
- [72, alice, 10.77.0, 4, udp, 7000, '', '2001:db8:5::53', tcp]
- [73, alice, 192.0.2, 6, udp, 8080, '', 198.51.100.54, udp]
- [74, bob, 192.0.2, 6, udp, 7000, a.test, 198.51.100.53, tcp]
- [75, alice, 203.0.113, 4, udp, 8080, b.test, 198.51.100.53, udp]
- [76, app, 192.0.2, 4, udp, 7000, c.example, 192.168.1.2, tcp]
- [77, alice, 10.77.0, 4, tcp, 443, b.test, 192.168.1.2, udp]
- [78, alice, 203.0.113, 6, tcp, 7000, a.test, 198.51.100.53, udp]
- [79, alice, 10.77.0, 4, udp, 7000, '', 'fd00:1::2', udp]
- [80, alice, 192.0.2, 6, udp, 7000, b.test, 198.51.100.54, tcp]
- [81, phone, 203.0.113, 6, tcp, 443, c.example, '2001:db8:5::54', udp]
- [82, bob, 203.0.113, 4, udp, 8080, c.example, '2001:db8:5::54', udp]
- [83, bob, 10.77.0, 4, tcp, 8080, '', 192.168.1.2, udp]
- [84, bob, 10.77.0, 4, udp, 7000, b.test, 'fd00:1::2', tcp]
- [85, alice, 203.0.113, 6, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [86, guest, 10.77.0, 4, udp, 443, b.test, 198.51.100.53, tcp]
- [87, alice, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.53, udp]
- [88, alice, 203.0.113, 6, tcp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [89, bob, 10.77.0, 4, udp, 7000, c.example, '2001:db8:5::53', tcp]
- [90, bob, 203.0.113, 6, tcp, 8080, a.test, '2001:db8:5::54', tcp]
- [91, app, 10.77.0, 6, tcp, 8080, www.a.test, 198.51.100.54, tcp]
- [92, bob, 192.0.2, 4, udp, 7000, www.a.test, 192.168.1.2, tcp]
- [93, alice, 203.0.113, 6, tcp, 443, '', 192.168.1.2, udp]
- [94, bob, 203.0.113, 6, udp, 7000, '', '2001:db8:5::53', tcp]
- [95, alice, 192.0.2, 4, udp, 7000, www.a.test, 192.168.1.2, udp]
- [96, alice, 192.0.2, 4, tcp, 7000, c.example, 198.51.100.53, udp]
- [97, alice, 203.0.113, 6, udp, 8080, www.a.test, 192.168.1.2, udp]
- [98, alice, 203.0.113, 4, udp, 7000, c.example, 'fd00:1::2', udp]
- [99, bob, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.53, udp]
- [100, alice, 10.77.0, 6, udp, 443, a.test, '2001:db8:5::54', tcp]
- [101, daemon, 203.0.113, 6, tcp, 8080, '', 'fd00:1::2', udp]
- [102, bob, 203.0.113, 4, udp, 443, '', 198.51.100.53, udp]
- [103, alice, 192.0.2, 6, udp, 7000, '', 192.168.1.2, tcp]
- [104, alice, 203.0.113, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [105, bob, 192.0.2, 6, udp, 8080, www.a.test, 198.51.100.53, tcp]
- [106, job, 203.0.113, 6, udp, 8080, '', 'fd00:1::2', tcp]
- [107, alice, 192.0.2, 4, udp, 7000, b.test, '2001:db8:5::54', tcp]
- [108, alice, 10.77.0, 6, tcp, 443, a.test, '2001:db8:5::53', tcp]
- [109, bob, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::54', udp]
- [110, alice, 203.0.113, 6, tcp, 443, '', 'fd00:1::2', udp]
- [111, app, 203.0.113, 6, udp, 7000, '', 198.51.100.53, udp]
- [112, bob, 203.0.113, 6, udp, 7000, '', 198.51.100.53, tcp]
- [113, bob, 10.77.0, 6, tcp, 8080, a.test, 198.51.100.54, udp]
- [114, alice, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.53, udp]
- [115, bob, 192.0.2, 6, udp, 8080, c.example, 198.51.100.54, udp]
- [116, tv, 10.77.0, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [117, bob, 192.0.2, 6, udp, 7000, '', 198.51.100.53, tcp]
- [118, bob, 10.77.0, 6, udp, 443, a.test, 198.51.100.54, udp]
- [119, bob, 10.77.0, 6, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
- [120, alice, 203.0.113, 4, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [121, tv, 203.0.113, 6, udp, 443, '', 'fd00:1::2', udp]
- [122, alice, 10.77.0, 4, tcp, 7000, a.test, '2001:db8:5::54', tcp]
- [123, alice, 203.0.113, 4, tcp, 7000, c.example, 198.51.100.54, udp]
- [124, bob, 10.77.0, 6, tcp, 7000, c.example, '2001:db8:5::53', udp]
- [125, bob, 10.77.0, 4, tcp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [126, bob, 203.0.113, 6, tcp, 443, b.test, 'fd00:1::2', udp]
- [127, alice, 203.0.113, 4, tcp, 7000, '', 198.51.100.54, tcp]
- [128, alice, 203.0.113, 4, tcp, 7000, '', '2001:db8:5::54', udp]
- [129, alice, 203.0.113, 4, udp, 7000, www.a.test, 192.168.1.2, udp]
- [130, bob, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::54', udp]
- [131, job, 203.0.113, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [132, alice, 10.77.0, 4, tcp, 443, '', 198.51.100.53, udp]
- [133, bob, 10.77.0, 4, tcp, 7000, c.example, 198.51.100.53, tcp]
- [134, bob, 203.0.113, 6, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [135, bob, 10.77.0, 6, tcp, 7000, www.a.test, 192.168.1.2, udp]
- [136, bob, 192.0.2, 6, udp, 8080, '', '2001:db8:5::53', udp]
- [137, alice, 192.0.2, 4, tcp, 7000, www.a.test, 'fd00:1::2', tcp]
- [138, bob, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::53', udp]
- [139, alice, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::54', tcp]
- [140, alice, 192.0.2, 4, tcp, 8080, '', 198.51.100.53, udp]
- [141, app, 203.0.113, 6, udp, 443, '', 198.51.100.53, tcp]
- [142, bob, 203.0.113, 4, udp, 7000, '', '2001:db8:5::54', tcp]
- [143, bob, 203.0.113, 6, udp, 7000, c.example, 192.168.1.2, tcp]
- [144, bob, 10.77.0, 6, tcp, 443, b.test, 'fd00:1::2', tcp]
- [145, bob, 192.0.2, 4, tcp, 8080, c.example, 198.51.100.53, udp]
- [146, tv, 192.0.2, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [147, bob, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::54', tcp]
- [148, alice, 10.77.0, 4, tcp, 443, b.test, 192.168.1.2, tcp]
- [149, bob, 192.0.2, 4, tcp, 443, '', '2001:db8:5::53', tcp]
- [150, alice, 192.0.2, 4, tcp, 443, '', 198.51.100.53, tcp]
- [151, alice, 192.0.2, 6, udp, 443, a.test, 'fd00:1::2', tcp]
- [152, bob, 192.0.2, 4, tcp, 443, b.test, 198.51.100.54, udp]
- [153, alice, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [154, bob, 10.77.0, 6, udp, 8080, '', 198.51.100.53, udp]
- [155, alice, 203.0.113, 6, udp, 7000, '', 'fd00:1::2', udp]
- [156, daemon, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.54, udp]
- [157, bob, 203.0.113, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [158, bob, 203.0.113, 6, tcp, 8080, '', 198.51.100.53, udp]
- [159, bob, 10.77.0, 4, udp, 7000, c.example, 'fd00:1::2', tcp]
- [160, bob, 203.0.113, 4, tcp, 7000, a.test, 192.168.1.2, udp]
applied: never
sandbox: null
