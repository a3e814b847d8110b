# A rejection and a drop in chains of equal priority.
backend: libiptc
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  names: {addresses: real}
  rules:
  - from:
      cidrs: [192.168.1.30, 'fd00:1::30']
      interfaces: [br-+]
    to:
      files: [site1.txt]
    action: reject
    transport: udp
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  proxy: {ports: 800-899}
  upstreams:
    socks: {url: 'socks5://198.51.100.7:1080', user: bob, passwordFile: password}
  names: {resolver: 198.51.100.54, addresses: synthetic}
  rules:
  - from:
      cidrs: [any]
    to:
      files: [site0.txt]
      domainFiles: [below-a.test.txt]
    action: direct
    transport: udp
  - from:
      macs: ['02:00:00:00:00:30']
    to:
      cidrs: [203.0.113.0/24, '2001:db8:a::/64', 198.51.100.54, '2001:db8:5::54']
      domainFiles:
      - {path: some-b.test.txt, subdomains: true}
    action: proxy
    via: socks
  - from:
      cidrs: [192.168.1.0/24, 'fd00:1::/64']
    to:
      domains: ['*.test']
    action: proxy
    transport: all
  - from:
      cidrs: [private]
    to:
      domainFiles:
      - {path: below-a.test.txt, subdomains: true}
      ports: [7000-8080]
    action: proxy
    transport: all
  - from:
      macs: ['02:00:00:00:00:30']
      interfaces: [br-+]
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64']
    action: reject
  - from:
      interfaces: [br-+]
    to:
      domains: ['*.a.test', '*.test']
    action: direct
    transport: tcp
surroundings:
  routing:
  - {sender: tv, key: from, site: null, is_strict: false}
  firewall:
  - label: wall0
    tool: iptables-legacy
    sender: tv
    key: mac
    verdict: reject
    families: [4]
    site: null
    service: null
    exit: wan0
  - label: wall1
    tool: nft
    sender: tv
    key: addresses
    verdict: reject
    families: [4, 6]
    site: 203.0.113
    service: null
    exit: wan0
  - label: wall2
    tool: nft
    sender: tv
    key: mac
    verdict: policy
    families: [4]
    site: null
    service: null
    exit: wan0
  is_vpn_up: true
  neighbour:
    name: docker
    link: br-app
    addresses: [10.79.0.1, 'fd79::1']
    iptables: iptables-legacy
attempts:
- [1, tv, 203.0.113, 6, tcp, 443, c.example, 'fd00:1::2', udp]
- [2, tv, 192.0.2, 4, tcp, 7000, b.test, 198.51.100.54, udp]
- [3, tv, 192.0.2, 6, udp, 8080, a.test, 198.51.100.53, udp]
- [4, tv, 192.0.2, 6, tcp, 7000, '', 192.168.1.2, udp]
- [5, tv, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', tcp]
- [6, job, 10.77.0, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [7, tv, 203.0.113, 4, tcp, 443, '', 198.51.100.53, tcp]
- [8, tv, 203.0.113, 4, udp, 7000, '', 198.51.100.53, udp]
- [9, tv, 192.0.2, 4, udp, 8080, c.example, '2001:db8:5::53', tcp]
- [10, tv, 192.0.2, 6, tcp, 443, c.example, '2001:db8:5::53', udp]
- [11, app, 192.0.2, 6, udp, 8080, c.example, 198.51.100.53, udp]
- [12, tv, 10.77.0, 6, tcp, 7000, www.a.test, 'fd00:1::2', udp]
- [13, tv, 192.0.2, 6, udp, 443, b.test, '2001:db8:5::53', tcp]
- [14, tv, 192.0.2, 4, tcp, 443, www.a.test, '2001:db8:5::53', udp]
- [15, tv, 192.0.2, 4, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [16, bob, 203.0.113, 6, tcp, 443, c.example, 'fd00:1::2', udp]
- [17, tv, 10.77.0, 6, tcp, 8080, b.test, 198.51.100.53, udp]
- [18, tv, 10.77.0, 6, tcp, 8080, b.test, '2001:db8:5::54', udp]
- [19, tv, 203.0.113, 6, tcp, 7000, c.example, 198.51.100.54, udp]
- [20, tv, 192.0.2, 4, tcp, 8080, c.example, '2001:db8:5::53', udp]
- [21, guest, 192.0.2, 6, udp, 443, '', '2001:db8:5::53', udp]
- [22, tv, 203.0.113, 6, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [23, tv, 192.0.2, 6, udp, 8080, a.test, 192.168.1.2, udp]
- [24, tv, 192.0.2, 4, udp, 8080, www.a.test, 192.168.1.2, tcp]
- [25, tv, 192.0.2, 6, tcp, 8080, b.test, 198.51.100.53, udp]
- [26, app, 192.0.2, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
- [27, tv, 10.77.0, 6, udp, 7000, a.test, 198.51.100.54, udp]
- [28, tv, 203.0.113, 4, udp, 8080, c.example, '2001:db8:5::53', tcp]
- [29, tv, 192.0.2, 6, udp, 443, '', 198.51.100.54, udp]
- [30, tv, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [31, guest, 192.0.2, 6, tcp, 7000, a.test, 198.51.100.53, udp]
- [32, tv, 192.0.2, 6, tcp, 8080, www.a.test, 198.51.100.54, tcp]
- [33, tv, 203.0.113, 4, tcp, 443, '', '2001:db8:5::53', udp]
- [34, tv, 10.77.0, 4, udp, 443, '', '2001:db8:5::53', udp]
- [35, tv, 10.77.0, 4, tcp, 443, '', '2001:db8:5::53', tcp]
- [36, daemon, 192.0.2, 4, udp, 443, '', 192.168.1.2, tcp]
- [37, tv, 10.77.0, 6, udp, 8080, c.example, '2001:db8:5::54', tcp]
- [38, tv, 10.77.0, 4, udp, 8080, a.test, 192.168.1.2, udp]
- [39, tv, 203.0.113, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
- [40, tv, 203.0.113, 6, tcp, 8080, '', 192.168.1.2, udp]
- [41, alice, 192.0.2, 4, udp, 443, '', 'fd00:1::2', tcp]
- [42, tv, 192.0.2, 4, udp, 8080, '', 198.51.100.54, udp]
- [43, tv, 10.77.0, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [44, tv, 192.0.2, 4, tcp, 7000, b.test, 192.168.1.2, udp]
- [45, tv, 192.0.2, 6, tcp, 443, '', 198.51.100.54, tcp]
- [46, guest, 203.0.113, 6, udp, 443, '', 'fd00:1::2', tcp]
- [47, tv, 10.77.0, 6, udp, 7000, b.test, 198.51.100.54, udp]
- [48, tv, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', tcp]
- [49, tv, 203.0.113, 4, udp, 7000, '', 198.51.100.53, udp]
- [50, tv, 10.77.0, 4, tcp, 443, www.a.test, '2001:db8:5::53', udp]
- [51, alice, 10.77.0, 6, tcp, 8080, a.test, 198.51.100.53, tcp]
- [52, tv, 192.0.2, 6, udp, 7000, '', '2001:db8:5::53', udp]
- [53, tv, 203.0.113, 4, udp, 7000, www.a.test, 198.51.100.53, udp]
- [54, tv, 10.77.0, 6, udp, 7000, '', '2001:db8:5::53', udp]
- [55, tv, 203.0.113, 4, udp, 7000, www.a.test, 198.51.100.53, udp]
- [56, tv, 10.77.0, 4, tcp, 443, b.test, '2001:db8:5::53', tcp]
- [57, tv, 10.77.0, 6, tcp, 443, '', 198.51.100.54, udp]
- [58, tv, 203.0.113, 6, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [59, tv, 203.0.113, 4, tcp, 7000, '', 198.51.100.54, udp]
- [60, tv, 192.0.2, 6, udp, 8080, '', '2001:db8:5::54', udp]
- [61, app, 10.77.0, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [62, tv, 10.77.0, 4, tcp, 443, '', '2001:db8:5::53', tcp]
- [63, tv, 203.0.113, 4, udp, 443, c.example, 'fd00:1::2', tcp]
- [64, tv, 203.0.113, 6, tcp, 7000, c.example, 198.51.100.54, tcp]
- [65, tv, 192.0.2, 6, tcp, 7000, b.test, 198.51.100.54, udp]
- [66, job, 192.0.2, 6, udp, 8080, c.example, 'fd00:1::2', udp]
- [67, tv, 10.77.0, 4, udp, 8080, a.test, '2001:db8:5::53', tcp]
- [68, tv, 192.0.2, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [69, tv, 10.77.0, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [70, tv, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', udp]
- [71, app, 10.77.0, 4, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [72, tv, 203.0.113, 4, udp, 8080, www.a.test, '2001:db8:5::53', tcp]
- [73, tv, 203.0.113, 6, tcp, 7000, www.a.test, 192.168.1.2, tcp]
- [74, tv, 192.0.2, 4, udp, 8080, b.test, '2001:db8:5::53', udp]
- [75, tv, 192.0.2, 4, udp, 8080, b.test, 198.51.100.54, udp]
- [76, app, 203.0.113, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [77, tv, 192.0.2, 6, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [78, tv, 10.77.0, 6, udp, 7000, c.example, 198.51.100.54, tcp]
- [79, tv, 10.77.0, 6, udp, 443, a.test, '2001:db8:5::53', udp]
- [80, tv, 192.0.2, 4, tcp, 8080, c.example, 'fd00:1::2', udp]
- [81, app, 10.77.0, 4, udp, 7000, '', 198.51.100.53, udp]
- [82, tv, 203.0.113, 6, udp, 8080, '', '2001:db8:5::54', udp]
- [83, tv, 192.0.2, 6, udp, 7000, a.test, 'fd00:1::2', udp]
- [84, tv, 10.77.0, 4, tcp, 8080, a.test, '2001:db8:5::54', udp]
- [85, tv, 203.0.113, 4, udp, 8080, a.test, 'fd00:1::2', tcp]
- [86, tv, 203.0.113, 4, udp, 443, c.example, '2001:db8:5::54', tcp]
- [87, tv, 192.0.2, 6, udp, 8080, b.test, 198.51.100.53, tcp]
- [88, tv, 192.0.2, 4, tcp, 8080, www.a.test, 198.51.100.54, udp]
- [89, tv, 192.0.2, 4, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [90, tv, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.54, udp]
- [91, phone, 192.0.2, 4, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [92, tv, 192.0.2, 4, tcp, 7000, b.test, '2001:db8:5::54', udp]
- [93, tv, 10.77.0, 4, tcp, 7000, '', 198.51.100.53, tcp]
- [94, tv, 192.0.2, 6, tcp, 443, b.test, 198.51.100.54, udp]
- [95, tv, 192.0.2, 6, udp, 7000, c.example, 192.168.1.2, udp]
- [96, bob, 10.77.0, 6, tcp, 7000, '', 198.51.100.54, tcp]
- [97, tv, 10.77.0, 6, udp, 443, '', 192.168.1.2, udp]
- [98, tv, 10.77.0, 6, udp, 7000, c.example, 198.51.100.54, tcp]
- [99, tv, 10.77.0, 6, udp, 443, b.test, 192.168.1.2, udp]
- [100, tv, 192.0.2, 4, tcp, 443, a.test, 198.51.100.54, udp]
- [101, daemon, 203.0.113, 6, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [102, tv, 10.77.0, 4, udp, 7000, www.a.test, 'fd00:1::2', tcp]
- [103, tv, 203.0.113, 4, tcp, 443, www.a.test, 198.51.100.53, udp]
- [104, tv, 203.0.113, 6, udp, 8080, '', 198.51.100.53, udp]
- [105, tv, 10.77.0, 4, udp, 8080, '', 192.168.1.2, tcp]
- [106, guest, 203.0.113, 4, tcp, 443, '', '2001:db8:5::53', udp]
- [107, tv, 203.0.113, 6, tcp, 7000, www.a.test, 192.168.1.2, tcp]
- [108, tv, 192.0.2, 6, tcp, 443, a.test, '2001:db8:5::53', tcp]
- [109, tv, 10.77.0, 4, tcp, 443, b.test, 192.168.1.2, udp]
- [110, tv, 203.0.113, 4, udp, 443, b.test, 'fd00:1::2', udp]
- [111, alice, 203.0.113, 6, tcp, 443, '', 198.51.100.54, udp]
- [112, tv, 10.77.0, 6, tcp, 8080, a.test, 192.168.1.2, udp]
- [113, tv, 192.0.2, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [114, tv, 192.0.2, 4, udp, 7000, b.test, '2001:db8:5::54', udp]
- [115, tv, 192.0.2, 6, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [116, job, 192.0.2, 4, udp, 443, a.test, 198.51.100.53, udp]
- [117, tv, 203.0.113, 4, udp, 443, c.example, 192.168.1.2, udp]
- [118, tv, 192.0.2, 4, udp, 443, '', 'fd00:1::2', tcp]
- [119, tv, 203.0.113, 4, udp, 443, c.example, 'fd00:1::2', tcp]
- [120, tv, 10.77.0, 6, udp, 8080, www.a.test, 'fd00:1::2', udp]
- [121, app, 10.77.0, 6, udp, 443, c.example, 'fd00:1::2', udp]
- [122, tv, 203.0.113, 4, udp, 7000, c.example, '2001:db8:5::54', tcp]
- [123, tv, 10.77.0, 6, tcp, 7000, c.example, 198.51.100.54, udp]
- [124, tv, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [125, tv, 10.77.0, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [126, alice, 192.0.2, 4, udp, 443, www.a.test, 'fd00:1::2', tcp]
- [127, tv, 10.77.0, 6, tcp, 8080, b.test, 'fd00:1::2', tcp]
- [128, tv, 10.77.0, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [129, tv, 203.0.113, 4, tcp, 7000, '', 'fd00:1::2', udp]
- [130, tv, 10.77.0, 6, udp, 8080, a.test, '2001:db8:5::53', udp]
- [131, job, 10.77.0, 6, tcp, 8080, '', 198.51.100.53, udp]
- [132, tv, 203.0.113, 4, udp, 8080, b.test, '2001:db8:5::53', udp]
- [133, tv, 192.0.2, 4, udp, 443, b.test, '2001:db8:5::54', udp]
- [134, tv, 203.0.113, 6, tcp, 443, '', '2001:db8:5::53', tcp]
- [135, tv, 10.77.0, 4, tcp, 7000, '', '2001:db8:5::54', tcp]
- [136, daemon, 203.0.113, 6, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [137, tv, 192.0.2, 4, udp, 8080, '', 198.51.100.54, udp]
- [138, tv, 203.0.113, 6, udp, 443, b.test, 198.51.100.53, udp]
- [139, tv, 10.77.0, 4, udp, 8080, b.test, '2001:db8:5::53', udp]
- [140, tv, 192.0.2, 6, udp, 443, a.test, 198.51.100.54, udp]
- [141, app, 10.77.0, 6, tcp, 443, a.test, 198.51.100.54, tcp]
- [142, tv, 203.0.113, 4, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [143, tv, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [144, tv, 203.0.113, 4, tcp, 8080, b.test, 198.51.100.54, udp]
- [145, tv, 10.77.0, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [146, app, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [147, tv, 203.0.113, 6, udp, 7000, b.test, '2001:db8:5::53', tcp]
- [148, tv, 10.77.0, 6, tcp, 8080, www.a.test, '2001:db8:5::53', udp]
- [149, tv, 192.0.2, 6, tcp, 7000, a.test, 198.51.100.53, udp]
- [150, tv, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [151, phone, 203.0.113, 4, udp, 443, '', 198.51.100.54, udp]
- [152, tv, 10.77.0, 4, udp, 7000, a.test, '2001:db8:5::53', udp]
- [153, tv, 192.0.2, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [154, tv, 203.0.113, 6, udp, 8080, b.test, '2001:db8:5::54', udp]
- [155, tv, 203.0.113, 4, udp, 443, '', 198.51.100.53, udp]
- [156, app, 203.0.113, 4, udp, 8080, '', 192.168.1.2, udp]
- [157, tv, 10.77.0, 4, udp, 443, '', 198.51.100.54, udp]
- [158, tv, 192.0.2, 6, udp, 443, a.test, 192.168.1.2, tcp]
- [159, tv, 10.77.0, 4, tcp, 443, c.example, '2001:db8:5::54', tcp]
- [160, tv, 203.0.113, 6, tcp, 7000, '', '2001:db8:5::53', udp]
applied: never
sandbox:
  sender: alice
  allowed: ['*.b.test', '*.a.test:8080', '*.c.example:443', '*.c.example']
  denied: ['*.a.test:8080']
  way: socks
  has_udp: false
  attempts:
  - [161, alice, 203.0.113, 6, udp, 8080, b.test, '2001:db8:5::54', udp]
  - [162, alice, 203.0.113, 6, udp, 443, b.test, 198.51.100.53, udp]
  - [163, alice, 203.0.113, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
  - [164, alice, 203.0.113, 6, tcp, 7000, b.test, 198.51.100.54, udp]
  - [165, alice, 192.0.2, 4, tcp, 7000, www.a.test, 198.51.100.54, tcp]
  - [166, alice, 203.0.113, 6, udp, 8080, a.test, 192.168.1.2, tcp]
  - [167, alice, 192.0.2, 4, tcp, 8080, '', 198.51.100.53, udp]
  - [168, alice, 192.0.2, 4, tcp, 443, www.a.test, 198.51.100.54, udp]
  - [169, alice, 10.77.0, 6, tcp, 443, '', 198.51.100.54, tcp]
  - [170, alice, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::53', udp]
  - [171, alice, 10.77.0, 4, tcp, 7000, c.example, 198.51.100.54, udp]
  - [172, alice, 192.0.2, 4, udp, 443, a.test, 198.51.100.53, tcp]
  - [173, alice, 10.77.0, 4, udp, 443, b.test, 198.51.100.53, udp]
  - [174, alice, 203.0.113, 6, udp, 443, c.example, '2001:db8:5::53', udp]
  - [175, alice, 203.0.113, 4, tcp, 443, a.test, '2001:db8:5::54', tcp]
  - [176, alice, 10.77.0, 6, tcp, 7000, '', 'fd00:1::2', tcp]
  - [177, alice, 203.0.113, 4, udp, 7000, b.test, 'fd00:1::2', udp]
  - [178, alice, 203.0.113, 6, udp, 7000, a.test, 198.51.100.53, tcp]
  - [179, alice, 10.77.0, 4, udp, 8080, b.test, 192.168.1.2, tcp]
  - [180, alice, 192.0.2, 4, tcp, 7000, b.test, '2001:db8:5::53', udp]
  - [181, alice, 192.0.2, 6, tcp, 8080, '', 192.168.1.2, tcp]
  - [182, alice, 192.0.2, 4, udp, 443, c.example, 'fd00:1::2', udp]
  - [183, alice, 203.0.113, 4, tcp, 443, b.test, '2001:db8:5::53', tcp]
  - [184, alice, 203.0.113, 6, udp, 8080, '', 198.51.100.53, udp]
  - [185, alice, 192.0.2, 4, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
  - [186, alice, 192.0.2, 6, tcp, 8080, '', 198.51.100.53, udp]
  - [187, alice, 10.77.0, 6, udp, 7000, b.test, '2001:db8:5::53', tcp]
  - [188, alice, 203.0.113, 4, udp, 7000, www.a.test, 'fd00:1::2', udp]
  - [189, alice, 10.77.0, 4, udp, 443, a.test, 198.51.100.54, udp]
  - [190, alice, 192.0.2, 4, udp, 443, b.test, '2001:db8:5::54', tcp]
  - [191, alice, 10.77.0, 4, udp, 443, '', 'fd00:1::2', udp]
  - [192, alice, 192.0.2, 4, tcp, 8080, c.example, 'fd00:1::2', udp]
  - [193, alice, 192.0.2, 6, udp, 8080, a.test, 198.51.100.53, udp]
  - [194, alice, 10.77.0, 6, tcp, 443, a.test, 198.51.100.53, tcp]
  - [195, alice, 203.0.113, 6, tcp, 7000, b.test, '2001:db8:5::53', tcp]
  - [196, alice, 192.0.2, 4, udp, 8080, www.a.test, 'fd00:1::2', tcp]
  - [197, alice, 10.77.0, 4, udp, 7000, b.test, 198.51.100.54, udp]
  - [198, alice, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.54, udp]
  - [199, alice, 10.77.0, 4, tcp, 8080, '', 198.51.100.54, udp]
  - [200, alice, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::53', udp]
