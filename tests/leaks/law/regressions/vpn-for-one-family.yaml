# A VPN for one family, and a resolver outside it.
backend: iptables-legacy
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  rules:
  - from:
      cidrs: [private]
      containers: [app]
    to:
      domains: ['*.www.a.test']
      ports: [7000-8080, 8080]
    action: reject
  - from:
      cidrs: [private]
    action: direct
    to:
      interfaces: [wg0, wan0]
  - from:
      cidrs: [private]
    action: reject
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  names: {resolver: 198.51.100.54}
  rules:
  - from:
      macs: ['02:00:00:00:01:01']
    to:
      cidrs: ['::/0']
      files: [site1.txt]
      interfaces: [wg0]
    action: direct
  - from:
      cidrs: [attached]
      macs: ['02:00:00:00:01:01']
    to:
      cidrs: ['::/0']
      ports: [7000, 53]
    action: reject
- apiVersion: meshnet/v1
  kind: Host
  name: s2
  upstreams:
    web: {url: 'http://198.51.100.8:3128'}
  rules:
  - from:
      interfaces: [br-app]
    to:
      files: [site2.txt]
      domains: ['*.b.test', a.test]
    action: proxy
    via: web
  - from:
      interfaces: [gue+]
    to:
      domainFiles: [below-a.test.txt]
    action: reject
  - from:
      macs: ['02:00:00:00:02:01']
      interfaces: [guest0]
    to:
      domainFiles: [below-www.a.test.txt]
      ports: [7000]
    action: direct
    transport: tcp
  - from:
      cidrs: [10.79.0.1, 'fd79::1']
    to:
      cidrs: ['2001:db8:a::/64']
    action: proxy
  - from:
      cidrs: [192.168.2.1, 'fd00:2::1']
    action: proxy
  - from:
      macs: ['02:00:00:00:01:01']
    action: proxy
surroundings:
  routing:
  - {sender: guest, key: iif, site: 203.0.113, is_strict: false}
  firewall:
  - label: wall0
    tool: iptables-legacy
    sender: app
    key: interface
    verdict: reject
    families: [4, 6]
    site: 192.0.2
    service: null
    exit: ''
  - label: wall1
    tool: nft
    sender: guest
    key: mac
    verdict: drop
    families: [4]
    site: null
    service: [tcp, 53]
    exit: ''
  - label: wall2
    tool: iptables-legacy
    sender: guest
    key: mac
    verdict: drop
    families: [4]
    site: null
    service: null
    exit: wan0
  is_vpn_up: true
  neighbour:
    name: none
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-legacy
attempts:
- [1, alice, 192.0.2, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [2, guest, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, tcp]
- [3, app, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [4, guest, 203.0.113, 6, tcp, 443, a.test, '2001:db8:5::53', udp]
- [5, app, 192.0.2, 6, udp, 443, b.test, '2001:db8:5::54', tcp]
- [6, tv, 192.0.2, 4, udp, 443, '', '2001:db8:5::54', udp]
- [7, guest, 192.0.2, 6, udp, 8080, c.example, 'fd00:1::2', udp]
- [8, app, 10.77.0, 4, udp, 7000, '', 'fd00:1::2', udp]
- [9, guest, 203.0.113, 6, tcp, 8080, '', 198.51.100.54, udp]
- [10, guest, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [11, app, 192.0.2, 6, tcp, 7000, b.test, 192.168.1.2, udp]
- [12, app, 192.0.2, 4, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
- [13, app, 203.0.113, 4, udp, 443, a.test, 'fd00:1::2', udp]
- [14, app, 10.77.0, 6, tcp, 443, b.test, 'fd00:1::2', udp]
- [15, guest, 192.0.2, 6, tcp, 443, b.test, 192.168.1.2, udp]
- [16, daemon, 10.77.0, 6, udp, 7000, b.test, 192.168.1.2, udp]
- [17, guest, 203.0.113, 4, tcp, 7000, '', '2001:db8:5::54', udp]
- [18, guest, 10.77.0, 4, tcp, 443, b.test, 198.51.100.54, tcp]
- [19, app, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::53', tcp]
- [20, guest, 192.0.2, 6, udp, 8080, c.example, '2001:db8:5::54', udp]
- [21, phone, 10.77.0, 6, tcp, 8080, c.example, 198.51.100.53, udp]
- [22, guest, 203.0.113, 6, tcp, 7000, '', 198.51.100.53, udp]
- [23, guest, 10.77.0, 6, udp, 7000, www.a.test, 198.51.100.53, udp]
- [24, app, 192.0.2, 6, tcp, 7000, '', 'fd00:1::2', tcp]
- [25, guest, 10.77.0, 4, tcp, 443, www.a.test, '2001:db8:5::53', tcp]
- [26, job, 192.0.2, 6, tcp, 7000, b.test, '2001:db8:5::53', udp]
- [27, app, 192.0.2, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [28, guest, 10.77.0, 4, udp, 443, c.example, '2001:db8:5::54', udp]
- [29, guest, 192.0.2, 6, udp, 443, www.a.test, 198.51.100.54, udp]
- [30, guest, 10.77.0, 6, tcp, 8080, b.test, '2001:db8:5::54', udp]
- [31, phone, 10.77.0, 4, tcp, 7000, a.test, 192.168.1.2, udp]
- [32, app, 192.0.2, 4, tcp, 7000, a.test, '2001:db8:5::53', tcp]
- [33, app, 10.77.0, 6, udp, 8080, '', '2001:db8:5::53', udp]
- [34, app, 203.0.113, 6, udp, 7000, a.test, 198.51.100.54, tcp]
- [35, app, 203.0.113, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [36, tv, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::53', udp]
- [37, app, 192.0.2, 4, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [38, guest, 192.0.2, 4, udp, 7000, '', 192.168.1.2, tcp]
- [39, guest, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::54', tcp]
- [40, guest, 10.77.0, 6, tcp, 8080, c.example, 'fd00:1::2', udp]
- [41, alice, 192.0.2, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [42, guest, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', udp]
- [43, guest, 192.0.2, 6, tcp, 8080, a.test, '2001:db8:5::53', tcp]
- [44, guest, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [45, app, 203.0.113, 6, udp, 8080, c.example, 198.51.100.54, tcp]
- [46, alice, 203.0.113, 6, tcp, 443, '', 192.168.1.2, udp]
- [47, app, 10.77.0, 6, tcp, 8080, www.a.test, '2001:db8:5::53', udp]
- [48, app, 10.77.0, 4, tcp, 7000, c.example, 'fd00:1::2', udp]
- [49, app, 192.0.2, 6, tcp, 8080, a.test, 'fd00:1::2', udp]
- [50, guest, 192.0.2, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [51, guest, 203.0.113, 6, udp, 7000, c.example, '2001:db8:5::53', tcp]
- [52, guest, 192.0.2, 6, tcp, 8080, c.example, '2001:db8:5::53', udp]
- [53, app, 192.0.2, 6, udp, 8080, a.test, 198.51.100.54, udp]
- [54, app, 10.77.0, 4, tcp, 443, '', 192.168.1.2, udp]
- [55, guest, 10.77.0, 4, tcp, 443, '', 198.51.100.53, udp]
- [56, guest, 192.0.2, 6, udp, 8080, c.example, 198.51.100.54, udp]
- [57, app, 10.77.0, 6, tcp, 8080, '', '2001:db8:5::54', tcp]
- [58, guest, 203.0.113, 6, tcp, 443, '', 198.51.100.54, udp]
- [59, app, 203.0.113, 4, tcp, 7000, '', 198.51.100.53, udp]
- [60, guest, 192.0.2, 4, tcp, 7000, '', 198.51.100.53, udp]
- [61, tv, 192.0.2, 6, tcp, 443, www.a.test, 192.168.1.2, tcp]
- [62, app, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [63, guest, 192.0.2, 4, tcp, 8080, '', 198.51.100.53, tcp]
- [64, app, 10.77.0, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [65, guest, 192.0.2, 4, tcp, 443, '', 198.51.100.53, udp]
- [66, guest, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::53', udp]
- [67, app, 203.0.113, 6, tcp, 443, '', 198.51.100.53, udp]
- [68, app, 203.0.113, 4, tcp, 7000, '', 198.51.100.54, udp]
- [69, guest, 10.77.0, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [70, app, 203.0.113, 6, tcp, 443, www.a.test, '2001:db8:5::54', udp]
- [71, job, 203.0.113, 6, udp, 443, www.a.test, 'fd00:1::2', udp]
- [72, guest, 203.0.113, 6, tcp, 8080, b.test, '2001:db8:5::54', udp]
- [73, app, 10.77.0, 6, udp, 7000, c.example, 198.51.100.54, tcp]
- [74, app, 10.77.0, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [75, guest, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [76, tv, 203.0.113, 4, udp, 443, b.test, 192.168.1.2, udp]
- [77, app, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', tcp]
- [78, app, 10.77.0, 6, udp, 7000, www.a.test, 'fd00:1::2', tcp]
- [79, app, 192.0.2, 6, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [80, guest, 192.0.2, 6, udp, 8080, '', 198.51.100.54, udp]
- [81, guest, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, udp]
- [82, app, 10.77.0, 4, udp, 8080, '', 198.51.100.53, udp]
- [83, guest, 203.0.113, 6, udp, 8080, '', 192.168.1.2, udp]
- [84, app, 10.77.0, 6, udp, 7000, c.example, 'fd00:1::2', udp]
- [85, app, 203.0.113, 6, tcp, 8080, b.test, 198.51.100.54, udp]
- [86, tv, 203.0.113, 4, udp, 8080, c.example, 'fd00:1::2', udp]
- [87, app, 10.77.0, 6, tcp, 443, c.example, 198.51.100.53, tcp]
- [88, guest, 10.77.0, 4, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
- [89, guest, 192.0.2, 4, tcp, 7000, c.example, 'fd00:1::2', tcp]
- [90, app, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, udp]
- [91, bob, 10.77.0, 6, tcp, 7000, '', 'fd00:1::2', udp]
- [92, app, 10.77.0, 4, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [93, guest, 203.0.113, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [94, guest, 203.0.113, 6, tcp, 443, a.test, '2001:db8:5::53', udp]
- [95, guest, 10.77.0, 6, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [96, guest, 10.77.0, 4, tcp, 443, www.a.test, 'fd00:1::2', udp]
- [97, guest, 192.0.2, 6, tcp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [98, guest, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::54', udp]
- [99, guest, 10.77.0, 6, tcp, 7000, b.test, 'fd00:1::2', udp]
- [100, guest, 10.77.0, 6, tcp, 443, a.test, '2001:db8:5::54', udp]
- [101, bob, 203.0.113, 6, udp, 7000, www.a.test, 198.51.100.53, udp]
- [102, app, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [103, app, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, udp]
- [104, app, 10.77.0, 6, udp, 443, www.a.test, 198.51.100.53, tcp]
- [105, app, 10.77.0, 4, udp, 8080, www.a.test, 192.168.1.2, tcp]
- [106, daemon, 203.0.113, 4, tcp, 8080, c.example, 198.51.100.53, tcp]
- [107, guest, 10.77.0, 6, udp, 8080, '', '2001:db8:5::54', udp]
- [108, app, 10.77.0, 6, tcp, 7000, '', 192.168.1.2, udp]
- [109, app, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::53', udp]
- [110, app, 192.0.2, 4, udp, 8080, b.test, 'fd00:1::2', udp]
- [111, guest, 192.0.2, 6, tcp, 443, '', 192.168.1.2, tcp]
- [112, app, 10.77.0, 4, tcp, 7000, b.test, 198.51.100.53, udp]
- [113, app, 10.77.0, 4, tcp, 443, b.test, 198.51.100.54, udp]
- [114, app, 10.77.0, 4, udp, 7000, c.example, 198.51.100.54, udp]
- [115, guest, 203.0.113, 6, udp, 443, b.test, '2001:db8:5::53', tcp]
- [116, tv, 203.0.113, 6, tcp, 443, www.a.test, '2001:db8:5::54', udp]
- [117, app, 10.77.0, 6, tcp, 443, www.a.test, 'fd00:1::2', udp]
- [118, guest, 192.0.2, 6, udp, 8080, b.test, 192.168.1.2, tcp]
- [119, app, 10.77.0, 6, tcp, 8080, c.example, '2001:db8:5::53', udp]
- [120, app, 10.77.0, 6, tcp, 443, c.example, '2001:db8:5::54', udp]
- [121, guest, 10.77.0, 6, udp, 7000, a.test, 192.168.1.2, tcp]
- [122, guest, 203.0.113, 4, tcp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [123, guest, 192.0.2, 4, tcp, 8080, b.test, 192.168.1.2, udp]
- [124, guest, 203.0.113, 4, udp, 8080, '', '2001:db8:5::54', udp]
- [125, guest, 192.0.2, 4, udp, 7000, '', 198.51.100.54, tcp]
- [126, alice, 192.0.2, 6, tcp, 8080, a.test, 192.168.1.2, tcp]
- [127, guest, 203.0.113, 4, udp, 8080, b.test, '2001:db8:5::54', udp]
- [128, app, 203.0.113, 6, tcp, 8080, '', 198.51.100.53, udp]
- [129, app, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [130, app, 192.0.2, 4, udp, 8080, a.test, '2001:db8:5::53', udp]
- [131, alice, 203.0.113, 4, udp, 7000, '', 198.51.100.54, udp]
- [132, guest, 203.0.113, 4, tcp, 443, '', 198.51.100.54, udp]
- [133, guest, 192.0.2, 4, tcp, 7000, '', 198.51.100.53, udp]
- [134, guest, 203.0.113, 6, udp, 443, '', 198.51.100.53, tcp]
- [135, app, 203.0.113, 4, udp, 7000, '', 198.51.100.54, tcp]
- [136, guest, 203.0.113, 4, udp, 7000, www.a.test, '2001:db8:5::54', tcp]
- [137, guest, 203.0.113, 6, tcp, 7000, a.test, 198.51.100.53, udp]
- [138, app, 192.0.2, 6, udp, 443, c.example, 198.51.100.53, udp]
- [139, guest, 10.77.0, 4, tcp, 443, www.a.test, '2001:db8:5::54', udp]
- [140, app, 203.0.113, 4, tcp, 7000, '', 198.51.100.53, tcp]
- [141, alice, 10.77.0, 4, tcp, 7000, c.example, '2001:db8:5::54', udp]
- [142, guest, 10.77.0, 6, udp, 8080, www.a.test, '2001:db8:5::54', udp]
- [143, guest, 192.0.2, 6, tcp, 8080, c.example, 198.51.100.53, udp]
- [144, guest, 203.0.113, 6, tcp, 443, c.example, 'fd00:1::2', tcp]
- [145, app, 203.0.113, 4, udp, 443, c.example, '2001:db8:5::53', udp]
- [146, alice, 192.0.2, 4, tcp, 443, b.test, 'fd00:1::2', udp]
- [147, app, 10.77.0, 4, tcp, 443, '', '2001:db8:5::53', udp]
- [148, guest, 192.0.2, 6, udp, 8080, c.example, 198.51.100.53, udp]
- [149, guest, 192.0.2, 4, udp, 8080, '', 'fd00:1::2', udp]
- [150, app, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::54', tcp]
- [151, bob, 203.0.113, 4, udp, 7000, www.a.test, '2001:db8:5::54', tcp]
- [152, app, 10.77.0, 4, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [153, app, 203.0.113, 4, tcp, 443, www.a.test, 198.51.100.54, udp]
- [154, app, 10.77.0, 6, udp, 443, '', 198.51.100.53, tcp]
- [155, guest, 10.77.0, 4, tcp, 8080, c.example, '2001:db8:5::53', tcp]
- [156, tv, 203.0.113, 4, tcp, 443, www.a.test, 198.51.100.53, udp]
- [157, guest, 203.0.113, 6, tcp, 443, www.a.test, 198.51.100.54, udp]
- [158, app, 203.0.113, 6, tcp, 443, c.example, 'fd00:1::2', udp]
- [159, app, 203.0.113, 4, tcp, 7000, b.test, '2001:db8:5::53', udp]
- [160, guest, 10.77.0, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
applied: never
sandbox: null
