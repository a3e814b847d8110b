# A confined family, and an upstream in the exempt one.
backend: nftables
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  names: {resolver: '2001:db8:5::54', addresses: real}
  rules:
  - from:
      containers: [app]
    to:
      cidrs: [0.0.0.0/0]
    action: direct
  - from:
      macs: ['02:00:00:00:01:01']
      cidrs: [10.79.0.0/24, 'fd79::/64']
    action: direct
    to:
      interfaces: [wan0]
  - from:
      macs: ['02:00:00:00:01:01']
      cidrs: [10.79.0.0/24, 'fd79::/64']
    action: reject
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  names: {addresses: synthetic}
  rules:
  - from:
      interfaces: [br-+]
    to:
      cidrs: [203.0.113.0/24]
    action: reject
- apiVersion: meshnet/v1
  kind: Host
  name: s2
  upstreams:
    socks: {url: 'socks5://198.51.100.7:1080'}
  names: {addresses: synthetic}
  rules:
  - from:
      containers: [app]
    to:
      files: [site1.txt]
      ports: [53, 443]
    action: proxy
  - from:
      interfaces: [br-app]
    to:
      domains: ['*.a.test', '*.test']
    action: proxy
    via: socks
  - from:
      interfaces: [br-app]
      cidrs: [10.79.0.1, 'fd79::1']
    to:
      domainFiles:
      - {path: some-c.example.txt, subdomains: true}
    action: reject
surroundings:
  routing:
  - {sender: app, key: iif, site: null, is_strict: false}
  firewall:
  - label: wall0
    tool: iptables-nft
    sender: app
    key: mac
    verdict: reject
    families: [4, 6]
    site: null
    service: null
    exit: wan0
  - label: wall1
    tool: iptables-nft
    sender: app
    key: addresses
    verdict: drop
    families: [6]
    site: null
    service: [tcp, 443]
    exit: wan0
  is_vpn_up: true
  neighbour:
    name: wg-quick
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-nft
attempts:
- [1, bob, 10.77.0, 4, udp, 7000, '', '2001:db8:5::53', udp]
- [2, app, 10.77.0, 4, udp, 8080, '', '2001:db8:5::53', udp]
- [3, app, 10.77.0, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [4, app, 10.77.0, 6, tcp, 443, b.test, 192.168.1.2, udp]
- [5, app, 192.0.2, 4, udp, 7000, www.a.test, 198.51.100.54, tcp]
- [6, tv, 192.0.2, 6, udp, 7000, '', 'fd00:1::2', udp]
- [7, app, 192.0.2, 4, udp, 8080, www.a.test, 192.168.1.2, udp]
- [8, app, 203.0.113, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [9, app, 203.0.113, 6, tcp, 443, c.example, '2001:db8:5::54', udp]
- [10, app, 192.0.2, 6, tcp, 443, '', 198.51.100.53, tcp]
- [11, alice, 192.0.2, 6, tcp, 8080, a.test, 'fd00:1::2', udp]
- [12, app, 192.0.2, 4, udp, 7000, c.example, '2001:db8:5::53', tcp]
- [13, app, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, udp]
- [14, app, 203.0.113, 4, udp, 7000, '', 198.51.100.54, tcp]
- [15, app, 203.0.113, 4, tcp, 7000, '', 192.168.1.2, udp]
- [16, tv, 203.0.113, 6, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [17, app, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', tcp]
- [18, app, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.54, udp]
- [19, app, 203.0.113, 4, tcp, 8080, a.test, 192.168.1.2, udp]
- [20, app, 192.0.2, 4, tcp, 7000, a.test, 192.168.1.2, udp]
- [21, tv, 10.77.0, 6, tcp, 443, www.a.test, 198.51.100.54, udp]
- [22, app, 192.0.2, 4, tcp, 8080, a.test, 'fd00:1::2', udp]
- [23, app, 203.0.113, 4, udp, 7000, '', 'fd00:1::2', tcp]
- [24, app, 192.0.2, 4, udp, 7000, b.test, '2001:db8:5::53', udp]
- [25, app, 192.0.2, 4, tcp, 8080, c.example, 198.51.100.54, tcp]
- [26, job, 10.77.0, 4, tcp, 7000, '', 198.51.100.53, udp]
- [27, app, 192.0.2, 4, udp, 7000, '', 'fd00:1::2', tcp]
- [28, app, 192.0.2, 4, tcp, 7000, c.example, 198.51.100.54, udp]
- [29, app, 192.0.2, 6, tcp, 7000, www.a.test, 198.51.100.54, tcp]
- [30, app, 10.77.0, 6, udp, 7000, '', 198.51.100.54, udp]
- [31, daemon, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::54', tcp]
- [32, app, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [33, app, 10.77.0, 6, udp, 8080, '', '2001:db8:5::54', tcp]
- [34, app, 203.0.113, 4, udp, 7000, c.example, 198.51.100.54, udp]
- [35, app, 203.0.113, 4, tcp, 443, b.test, 198.51.100.54, tcp]
- [36, app, 192.0.2, 4, udp, 7000, b.test, 'fd00:1::2', tcp]
- [37, app, 10.77.0, 6, udp, 8080, '', 198.51.100.53, udp]
- [38, app, 192.0.2, 6, tcp, 443, www.a.test, 'fd00:1::2', udp]
- [39, app, 192.0.2, 6, tcp, 443, www.a.test, 198.51.100.54, udp]
- [40, app, 203.0.113, 6, udp, 443, c.example, 198.51.100.54, udp]
- [41, guest, 192.0.2, 4, udp, 8080, '', 'fd00:1::2', udp]
- [42, app, 203.0.113, 4, udp, 7000, a.test, 192.168.1.2, udp]
- [43, app, 192.0.2, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [44, app, 192.0.2, 6, tcp, 8080, '', 198.51.100.54, udp]
- [45, app, 10.77.0, 4, udp, 8080, www.a.test, 198.51.100.53, udp]
- [46, tv, 203.0.113, 6, udp, 7000, b.test, 198.51.100.54, udp]
- [47, app, 10.77.0, 6, tcp, 443, '', '2001:db8:5::54', tcp]
- [48, app, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::54', tcp]
- [49, app, 203.0.113, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [50, app, 10.77.0, 4, udp, 8080, '', 192.168.1.2, udp]
- [51, daemon, 192.0.2, 4, udp, 7000, a.test, 192.168.1.2, udp]
- [52, app, 192.0.2, 6, udp, 443, b.test, 'fd00:1::2', tcp]
- [53, app, 192.0.2, 6, tcp, 443, b.test, '2001:db8:5::53', udp]
- [54, app, 192.0.2, 4, udp, 443, a.test, 198.51.100.53, udp]
- [55, app, 10.77.0, 4, tcp, 7000, a.test, 198.51.100.53, udp]
- [56, guest, 10.77.0, 4, udp, 443, '', 198.51.100.53, udp]
- [57, app, 10.77.0, 6, udp, 8080, c.example, 198.51.100.53, tcp]
- [58, app, 192.0.2, 4, udp, 443, c.example, 198.51.100.54, udp]
- [59, app, 10.77.0, 4, udp, 443, www.a.test, 198.51.100.54, udp]
- [60, app, 10.77.0, 4, udp, 7000, '', 198.51.100.53, udp]
- [61, tv, 203.0.113, 4, udp, 7000, www.a.test, 192.168.1.2, udp]
- [62, app, 203.0.113, 4, tcp, 7000, '', 192.168.1.2, udp]
- [63, app, 203.0.113, 4, tcp, 443, a.test, '2001:db8:5::53', udp]
- [64, app, 10.77.0, 4, tcp, 7000, c.example, 192.168.1.2, udp]
- [65, app, 192.0.2, 6, tcp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [66, job, 203.0.113, 6, udp, 443, b.test, 192.168.1.2, tcp]
- [67, app, 192.0.2, 4, udp, 7000, b.test, 198.51.100.54, udp]
- [68, app, 203.0.113, 6, tcp, 7000, www.a.test, 'fd00:1::2', tcp]
- [69, app, 10.77.0, 4, udp, 443, '', 192.168.1.2, tcp]
- [70, app, 203.0.113, 4, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [71, tv, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::53', tcp]
- [72, app, 192.0.2, 6, udp, 8080, b.test, '2001:db8:5::53', udp]
- [73, app, 203.0.113, 4, udp, 443, '', 'fd00:1::2', udp]
- [74, app, 10.77.0, 6, tcp, 7000, c.example, 'fd00:1::2', tcp]
- [75, app, 192.0.2, 4, udp, 7000, c.example, 198.51.100.54, udp]
- [76, tv, 192.0.2, 4, udp, 443, a.test, 198.51.100.54, udp]
- [77, app, 203.0.113, 6, tcp, 7000, c.example, 192.168.1.2, udp]
- [78, app, 203.0.113, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [79, app, 192.0.2, 6, udp, 7000, '', 'fd00:1::2', tcp]
- [80, app, 192.0.2, 4, tcp, 7000, www.a.test, 198.51.100.53, udp]
- [81, phone, 203.0.113, 6, udp, 7000, '', 198.51.100.53, udp]
- [82, app, 10.77.0, 4, udp, 7000, www.a.test, 198.51.100.53, tcp]
- [83, app, 192.0.2, 6, udp, 443, www.a.test, 198.51.100.53, tcp]
- [84, app, 203.0.113, 4, tcp, 7000, b.test, 198.51.100.53, udp]
- [85, app, 192.0.2, 6, udp, 8080, c.example, 198.51.100.54, udp]
- [86, bob, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [87, app, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::54', udp]
- [88, app, 10.77.0, 4, udp, 8080, a.test, '2001:db8:5::54', udp]
- [89, app, 10.77.0, 4, udp, 8080, b.test, 198.51.100.53, udp]
- [90, app, 203.0.113, 4, tcp, 443, '', '2001:db8:5::53', tcp]
- [91, guest, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [92, app, 10.77.0, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [93, app, 203.0.113, 6, tcp, 7000, a.test, 198.51.100.53, udp]
- [94, app, 10.77.0, 4, tcp, 7000, www.a.test, 'fd00:1::2', udp]
- [95, app, 192.0.2, 6, tcp, 443, '', 198.51.100.53, udp]
- [96, alice, 192.0.2, 6, udp, 7000, '', '2001:db8:5::53', udp]
- [97, app, 192.0.2, 4, udp, 7000, '', 192.168.1.2, tcp]
- [98, app, 203.0.113, 4, tcp, 7000, www.a.test, 'fd00:1::2', udp]
- [99, app, 192.0.2, 4, udp, 8080, a.test, 198.51.100.54, tcp]
- [100, app, 10.77.0, 6, udp, 443, c.example, 192.168.1.2, udp]
- [101, bob, 192.0.2, 4, tcp, 8080, b.test, 198.51.100.53, udp]
- [102, app, 192.0.2, 6, tcp, 8080, b.test, 192.168.1.2, tcp]
- [103, app, 192.0.2, 4, tcp, 8080, '', 198.51.100.54, udp]
- [104, app, 10.77.0, 6, udp, 8080, '', 192.168.1.2, udp]
- [105, app, 192.0.2, 6, udp, 8080, c.example, 198.51.100.53, udp]
- [106, app, 203.0.113, 4, udp, 8080, www.a.test, '2001:db8:5::54', udp]
- [107, app, 203.0.113, 4, tcp, 7000, a.test, 198.51.100.54, udp]
- [108, app, 203.0.113, 4, tcp, 8080, a.test, '2001:db8:5::54', udp]
- [109, app, 203.0.113, 4, udp, 7000, c.example, 192.168.1.2, udp]
- [110, app, 203.0.113, 6, udp, 443, a.test, 'fd00:1::2', udp]
- [111, bob, 203.0.113, 4, tcp, 443, a.test, '2001:db8:5::54', udp]
- [112, app, 10.77.0, 6, tcp, 8080, c.example, 198.51.100.54, udp]
- [113, app, 203.0.113, 4, udp, 443, '', 'fd00:1::2', tcp]
- [114, app, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::54', tcp]
- [115, app, 10.77.0, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [116, bob, 192.0.2, 6, udp, 7000, '', '2001:db8:5::53', udp]
- [117, app, 10.77.0, 6, udp, 7000, '', '2001:db8:5::53', udp]
- [118, app, 192.0.2, 6, tcp, 7000, www.a.test, '2001:db8:5::54', udp]
- [119, app, 192.0.2, 4, tcp, 8080, '', 192.168.1.2, tcp]
- [120, app, 10.77.0, 4, udp, 7000, www.a.test, '2001:db8:5::54', udp]
- [121, app, 192.0.2, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [122, app, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.54, udp]
- [123, app, 203.0.113, 6, tcp, 8080, www.a.test, 198.51.100.54, tcp]
- [124, app, 10.77.0, 6, tcp, 443, a.test, 198.51.100.53, udp]
- [125, app, 192.0.2, 6, udp, 8080, '', 192.168.1.2, udp]
- [126, phone, 192.0.2, 6, tcp, 7000, c.example, '2001:db8:5::54', tcp]
- [127, app, 203.0.113, 4, tcp, 7000, a.test, 192.168.1.2, udp]
- [128, app, 10.77.0, 4, udp, 443, www.a.test, 198.51.100.54, udp]
- [129, app, 192.0.2, 4, tcp, 7000, '', 198.51.100.54, udp]
- [130, app, 10.77.0, 4, udp, 7000, a.test, 198.51.100.54, udp]
- [131, daemon, 203.0.113, 6, tcp, 443, '', '2001:db8:5::54', tcp]
- [132, app, 10.77.0, 4, udp, 443, '', '2001:db8:5::54', udp]
- [133, app, 203.0.113, 4, tcp, 443, c.example, 198.51.100.54, udp]
- [134, app, 192.0.2, 4, udp, 8080, a.test, '2001:db8:5::54', udp]
- [135, app, 10.77.0, 6, udp, 443, '', 192.168.1.2, udp]
- [136, phone, 10.77.0, 4, udp, 8080, '', 192.168.1.2, udp]
- [137, app, 10.77.0, 4, udp, 8080, a.test, '2001:db8:5::53', udp]
- [138, app, 192.0.2, 6, tcp, 443, b.test, '2001:db8:5::53', udp]
- [139, app, 10.77.0, 4, udp, 443, '', '2001:db8:5::53', tcp]
- [140, app, 203.0.113, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [141, alice, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [142, app, 10.77.0, 6, tcp, 443, c.example, 198.51.100.54, tcp]
- [143, app, 192.0.2, 4, udp, 8080, '', 198.51.100.54, tcp]
- [144, app, 192.0.2, 6, udp, 443, '', '2001:db8:5::53', udp]
- [145, app, 203.0.113, 4, tcp, 8080, '', 'fd00:1::2', tcp]
- [146, guest, 10.77.0, 6, tcp, 443, b.test, 198.51.100.53, udp]
- [147, app, 192.0.2, 6, tcp, 8080, a.test, 198.51.100.54, udp]
- [148, app, 203.0.113, 6, tcp, 8080, '', 198.51.100.54, udp]
- [149, app, 192.0.2, 4, tcp, 7000, a.test, '2001:db8:5::53', udp]
- [150, app, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::53', udp]
- [151, tv, 192.0.2, 6, tcp, 8080, www.a.test, 'fd00:1::2', tcp]
- [152, app, 203.0.113, 6, tcp, 7000, a.test, 198.51.100.54, udp]
- [153, app, 203.0.113, 4, tcp, 7000, b.test, '2001:db8:5::54', udp]
- [154, app, 192.0.2, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [155, app, 203.0.113, 4, udp, 7000, b.test, 198.51.100.54, udp]
- [156, tv, 10.77.0, 4, tcp, 8080, a.test, 'fd00:1::2', udp]
- [157, app, 203.0.113, 4, udp, 443, '', 192.168.1.2, udp]
- [158, app, 192.0.2, 4, tcp, 8080, a.test, 192.168.1.2, udp]
- [159, app, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [160, app, 192.0.2, 6, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
applied: never
sandbox: null
