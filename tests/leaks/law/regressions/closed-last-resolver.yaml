# A client's last resolver is closed to the proxy.
backend: libiptc
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  names: {ipv6: '2001:2:0:1::/64', resolver: '2001:db8:5::54'}
  rules:
  - from:
      cidrs: [192.168.2.0/24, 'fd00:2::/64']
      interfaces: [guest0]
    to:
      cidrs: [any]
      ports: [7000-8080]
    action: direct
  - from:
      users: ['*']
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64', 198.51.100.54, '2001:db8:5::54']
      files: [site2.txt]
    action: reject
    transport: udp
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  proxy:
    cgroups: [meshnet-law.slice/daemon]
  upstreams:
    near: {url: 'socks5://127.0.0.1:1082', user: bob, passwordFile: password}
  names: {ipv6: '2001:2:0:1::/64', resolver: 198.51.100.54}
  rules:
  - from:
      groups: [4101]
      users: [4001]
    to:
      cidrs: [10.77.0.0/24, 'fd77::/64']
      ports: [7000]
    action: proxy
  - from:
      cidrs: [192.168.2.0/24, 'fd00:2::/64']
      interfaces: [guest0]
    to:
      domainFiles:
      - {path: below-c.example.txt, subdomains: true}
    action: proxy
    transport: udp
  - from:
      cidrs: [attached]
      macs: ['02:00:00:00:02:01']
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64']
      domainFiles:
      - {path: below-b.test.txt, subdomains: true}
    action: proxy
    transport: udp
  - from:
      users: [4001-4004]
    to:
      cidrs: [any]
      domainFiles: [below-www.a.test.txt]
    action: proxy
    via: near
  - from:
      groups: [4101]
    to:
      cidrs: [0.0.0.0/0]
      domainFiles: [some-www.a.test.txt]
      ports: [7000]
    action: proxy
    transport: udp
  - from:
      groups: [4101]
    to:
      domainFiles: [some-www.a.test.txt]
    action: direct
  - from:
      cidrs: [192.168.2.0/24, 'fd00:2::/64']
    action: direct
    to:
      interfaces: [wg+]
  - from:
      cidrs: [192.168.2.0/24, 'fd00:2::/64']
    action: reject
- apiVersion: meshnet/v1
  kind: Host
  name: s2
  names: {ipv6: '2001:2:0:1::/64', addresses: synthetic}
  rules:
  - from:
      interfaces: [guest0]
    to:
      domains: ['*', '*.c.example']
      interfaces: [wg+]
    action: direct
surroundings:
  routing:
  - {sender: guest, key: iif, site: null, is_strict: false}
  - {sender: alice, key: uidrange, site: null, is_strict: false}
  firewall:
  - label: wall0
    tool: nft
    sender: guest
    key: mac
    verdict: policy
    families: [4]
    site: null
    service: [udp, 7000]
    exit: wan0
  - label: wall1
    tool: nft
    sender: alice
    key: gid
    verdict: reject
    families: [4, 6]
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
- [1, guest, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.54, udp]
- [2, guest, 10.77.0, 6, udp, 7000, a.test, 198.51.100.54, udp]
- [3, alice, 192.0.2, 4, tcp, 8080, www.a.test, 192.168.1.2, udp]
- [4, alice, 203.0.113, 4, tcp, 443, c.example, 'fd00:1::2', tcp]
- [5, alice, 192.0.2, 6, udp, 7000, a.test, 'fd00:1::2', tcp]
- [6, app, 203.0.113, 4, udp, 7000, a.test, 'fd00:1::2', udp]
- [7, guest, 192.0.2, 6, tcp, 7000, c.example, '2001:db8:5::53', udp]
- [8, guest, 10.77.0, 4, udp, 443, '', '2001:db8:5::54', udp]
- [9, alice, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', tcp]
- [10, guest, 10.77.0, 6, tcp, 7000, '', 'fd00:1::2', udp]
- [11, phone, 192.0.2, 4, tcp, 7000, b.test, '2001:db8:5::54', tcp]
- [12, alice, 192.0.2, 6, udp, 8080, b.test, 198.51.100.53, udp]
- [13, guest, 10.77.0, 4, tcp, 7000, b.test, '2001:db8:5::53', tcp]
- [14, guest, 10.77.0, 6, udp, 8080, c.example, 'fd00:1::2', udp]
- [15, alice, 192.0.2, 6, tcp, 443, b.test, 198.51.100.54, tcp]
- [16, app, 10.77.0, 4, udp, 443, b.test, 198.51.100.53, udp]
- [17, guest, 192.0.2, 4, udp, 443, '', '2001:db8:5::54', tcp]
- [18, guest, 203.0.113, 6, udp, 8080, '', 198.51.100.54, tcp]
- [19, guest, 203.0.113, 6, tcp, 443, '', 198.51.100.53, udp]
- [20, guest, 192.0.2, 4, udp, 8080, a.test, '2001:db8:5::53', tcp]
- [21, bob, 203.0.113, 4, udp, 7000, b.test, '2001:db8:5::53', udp]
- [22, guest, 10.77.0, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [23, alice, 192.0.2, 6, udp, 8080, b.test, 198.51.100.53, udp]
- [24, guest, 192.0.2, 6, tcp, 443, '', 192.168.1.2, udp]
- [25, alice, 10.77.0, 6, tcp, 7000, a.test, '2001:db8:5::53', udp]
- [26, bob, 10.77.0, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [27, alice, 10.77.0, 6, udp, 8080, '', 198.51.100.54, udp]
- [28, guest, 203.0.113, 4, udp, 443, '', 198.51.100.53, tcp]
- [29, guest, 10.77.0, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [30, alice, 10.77.0, 4, udp, 7000, a.test, 198.51.100.53, udp]
- [31, guest, 10.77.0, 6, udp, 443, www.a.test, 'fd00:1::2', udp]
- [32, guest, 10.77.0, 4, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [33, guest, 10.77.0, 4, udp, 443, www.a.test, 198.51.100.53, tcp]
- [34, guest, 203.0.113, 6, udp, 443, b.test, '2001:db8:5::53', udp]
- [35, alice, 192.0.2, 6, tcp, 443, www.a.test, 198.51.100.54, tcp]
- [36, bob, 203.0.113, 6, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [37, alice, 203.0.113, 4, tcp, 7000, www.a.test, 198.51.100.53, tcp]
- [38, alice, 192.0.2, 4, tcp, 8080, a.test, 'fd00:1::2', udp]
- [39, alice, 10.77.0, 6, tcp, 443, www.a.test, 198.51.100.53, udp]
- [40, alice, 203.0.113, 6, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [41, alice, 192.0.2, 6, udp, 8080, '', 198.51.100.53, tcp]
- [42, alice, 10.77.0, 6, udp, 443, '', 192.168.1.2, udp]
- [43, alice, 10.77.0, 4, udp, 443, a.test, 192.168.1.2, udp]
- [44, alice, 203.0.113, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [45, alice, 192.0.2, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [46, tv, 192.0.2, 6, tcp, 443, www.a.test, 198.51.100.54, tcp]
- [47, alice, 203.0.113, 6, udp, 7000, a.test, '2001:db8:5::53', tcp]
- [48, alice, 10.77.0, 4, udp, 7000, b.test, 'fd00:1::2', tcp]
- [49, guest, 203.0.113, 4, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [50, alice, 203.0.113, 6, udp, 443, b.test, 'fd00:1::2', udp]
- [51, job, 10.77.0, 4, udp, 7000, www.a.test, 192.168.1.2, udp]
- [52, guest, 192.0.2, 6, udp, 443, c.example, '2001:db8:5::53', udp]
- [53, guest, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [54, guest, 192.0.2, 6, udp, 443, www.a.test, '2001:db8:5::54', tcp]
- [55, guest, 192.0.2, 4, tcp, 443, c.example, 198.51.100.53, udp]
- [56, bob, 10.77.0, 4, tcp, 443, '', '2001:db8:5::53', tcp]
- [57, guest, 192.0.2, 6, udp, 7000, c.example, 'fd00:1::2', tcp]
- [58, guest, 203.0.113, 6, udp, 8080, a.test, 192.168.1.2, tcp]
- [59, guest, 203.0.113, 4, udp, 7000, a.test, 192.168.1.2, tcp]
- [60, guest, 192.0.2, 6, tcp, 443, www.a.test, 192.168.1.2, tcp]
- [61, tv, 203.0.113, 4, tcp, 8080, a.test, 198.51.100.53, udp]
- [62, guest, 203.0.113, 4, tcp, 8080, a.test, '2001:db8:5::54', tcp]
- [63, alice, 192.0.2, 6, udp, 8080, a.test, '2001:db8:5::54', tcp]
- [64, alice, 192.0.2, 6, udp, 7000, b.test, 198.51.100.54, udp]
- [65, alice, 203.0.113, 6, tcp, 7000, www.a.test, 198.51.100.53, udp]
- [66, tv, 10.77.0, 6, udp, 443, '', '2001:db8:5::53', udp]
- [67, guest, 10.77.0, 6, tcp, 443, c.example, '2001:db8:5::54', tcp]
- [68, guest, 203.0.113, 6, udp, 7000, a.test, 'fd00:1::2', udp]
- [69, guest, 192.0.2, 6, udp, 8080, b.test, 'fd00:1::2', udp]
- [70, guest, 10.77.0, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
- [71, phone, 203.0.113, 6, udp, 7000, www.a.test, 198.51.100.53, udp]
- [72, alice, 203.0.113, 4, udp, 7000, www.a.test, 198.51.100.53, udp]
- [73, guest, 203.0.113, 6, tcp, 8080, c.example, 192.168.1.2, tcp]
- [74, guest, 203.0.113, 6, tcp, 443, b.test, 192.168.1.2, tcp]
- [75, alice, 10.77.0, 6, tcp, 443, a.test, '2001:db8:5::53', udp]
- [76, app, 10.77.0, 4, udp, 7000, '', 192.168.1.2, udp]
- [77, alice, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [78, guest, 10.77.0, 6, tcp, 443, b.test, 198.51.100.53, udp]
- [79, alice, 10.77.0, 4, tcp, 443, www.a.test, 198.51.100.54, udp]
- [80, guest, 192.0.2, 4, udp, 8080, c.example, 198.51.100.54, udp]
- [81, job, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [82, guest, 10.77.0, 6, tcp, 7000, www.a.test, 198.51.100.53, udp]
- [83, guest, 192.0.2, 6, tcp, 443, '', 192.168.1.2, udp]
- [84, guest, 203.0.113, 4, tcp, 7000, www.a.test, 192.168.1.2, tcp]
- [85, alice, 10.77.0, 4, tcp, 7000, b.test, '2001:db8:5::54', tcp]
- [86, job, 203.0.113, 4, udp, 8080, '', '2001:db8:5::54', tcp]
- [87, alice, 192.0.2, 6, tcp, 443, '', 'fd00:1::2', tcp]
- [88, guest, 192.0.2, 4, udp, 443, www.a.test, 198.51.100.53, tcp]
- [89, guest, 10.77.0, 4, udp, 8080, c.example, 192.168.1.2, udp]
- [90, alice, 192.0.2, 4, tcp, 7000, '', 198.51.100.53, tcp]
- [91, guest, 10.77.0, 6, udp, 443, c.example, '2001:db8:5::53', udp]
- [92, alice, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.54, tcp]
- [93, alice, 192.0.2, 4, udp, 7000, b.test, '2001:db8:5::54', udp]
- [94, alice, 10.77.0, 6, tcp, 8080, www.a.test, '2001:db8:5::53', udp]
- [95, guest, 10.77.0, 4, udp, 8080, '', 198.51.100.53, tcp]
- [96, job, 10.77.0, 4, udp, 443, c.example, 198.51.100.53, udp]
- [97, alice, 10.77.0, 6, tcp, 443, a.test, 192.168.1.2, udp]
- [98, alice, 10.77.0, 4, udp, 7000, b.test, 198.51.100.54, udp]
- [99, alice, 203.0.113, 4, tcp, 7000, b.test, 198.51.100.53, udp]
- [100, alice, 10.77.0, 6, udp, 7000, www.a.test, 198.51.100.53, udp]
- [101, daemon, 203.0.113, 6, udp, 443, www.a.test, 198.51.100.53, udp]
- [102, guest, 10.77.0, 4, tcp, 443, a.test, 'fd00:1::2', udp]
- [103, alice, 10.77.0, 4, udp, 8080, '', '2001:db8:5::54', tcp]
- [104, guest, 192.0.2, 6, tcp, 7000, a.test, 198.51.100.54, udp]
- [105, guest, 192.0.2, 4, udp, 443, '', 'fd00:1::2', tcp]
- [106, phone, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, udp]
- [107, guest, 203.0.113, 4, udp, 443, a.test, '2001:db8:5::54', udp]
- [108, guest, 10.77.0, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [109, alice, 203.0.113, 6, udp, 7000, a.test, '2001:db8:5::54', udp]
- [110, alice, 10.77.0, 6, udp, 443, c.example, 'fd00:1::2', udp]
- [111, daemon, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::54', tcp]
- [112, alice, 10.77.0, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [113, guest, 203.0.113, 4, tcp, 8080, '', 198.51.100.53, udp]
- [114, alice, 10.77.0, 6, tcp, 443, www.a.test, 198.51.100.53, tcp]
- [115, guest, 10.77.0, 4, udp, 8080, '', '2001:db8:5::53', udp]
- [116, app, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::53', udp]
- [117, guest, 192.0.2, 4, udp, 443, b.test, 'fd00:1::2', udp]
- [118, guest, 10.77.0, 4, udp, 8080, b.test, 198.51.100.54, udp]
- [119, alice, 203.0.113, 6, udp, 7000, c.example, 198.51.100.54, udp]
- [120, alice, 192.0.2, 6, tcp, 7000, '', 192.168.1.2, udp]
- [121, app, 10.77.0, 6, udp, 443, a.test, 192.168.1.2, udp]
- [122, alice, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::54', tcp]
- [123, alice, 192.0.2, 6, udp, 7000, www.a.test, 198.51.100.54, udp]
- [124, alice, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', udp]
- [125, alice, 203.0.113, 6, tcp, 7000, b.test, 198.51.100.54, udp]
- [126, alice, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::54', udp]
- [127, alice, 10.77.0, 4, udp, 7000, '', 198.51.100.53, tcp]
- [128, alice, 203.0.113, 6, udp, 7000, www.a.test, 192.168.1.2, udp]
- [129, alice, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::53', tcp]
- [130, alice, 10.77.0, 4, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [131, bob, 203.0.113, 4, tcp, 8080, www.a.test, 'fd00:1::2', tcp]
- [132, guest, 10.77.0, 6, udp, 443, c.example, 192.168.1.2, udp]
- [133, alice, 203.0.113, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [134, alice, 192.0.2, 4, tcp, 443, www.a.test, '2001:db8:5::53', tcp]
- [135, alice, 192.0.2, 6, tcp, 7000, '', 'fd00:1::2', tcp]
- [136, phone, 203.0.113, 6, tcp, 443, b.test, '2001:db8:5::53', udp]
- [137, guest, 10.77.0, 4, udp, 7000, '', '2001:db8:5::53', udp]
- [138, guest, 192.0.2, 4, udp, 7000, c.example, '2001:db8:5::54', tcp]
- [139, guest, 10.77.0, 6, tcp, 7000, a.test, 198.51.100.53, tcp]
- [140, alice, 203.0.113, 4, tcp, 7000, '', '2001:db8:5::54', udp]
- [141, phone, 192.0.2, 4, udp, 8080, '', 198.51.100.53, udp]
- [142, alice, 10.77.0, 4, tcp, 443, b.test, 'fd00:1::2', tcp]
- [143, alice, 192.0.2, 4, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [144, guest, 10.77.0, 6, udp, 7000, b.test, '2001:db8:5::54', udp]
- [145, guest, 203.0.113, 4, tcp, 7000, b.test, 192.168.1.2, udp]
- [146, app, 192.0.2, 6, udp, 443, '', '2001:db8:5::53', tcp]
- [147, alice, 10.77.0, 4, udp, 443, '', 192.168.1.2, udp]
- [148, guest, 10.77.0, 4, udp, 8080, '', 'fd00:1::2', udp]
- [149, guest, 203.0.113, 4, udp, 7000, www.a.test, 198.51.100.54, tcp]
- [150, alice, 192.0.2, 6, udp, 443, '', 198.51.100.54, udp]
- [151, tv, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [152, guest, 203.0.113, 6, udp, 8080, b.test, 'fd00:1::2', udp]
- [153, alice, 192.0.2, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [154, alice, 203.0.113, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [155, guest, 10.77.0, 6, tcp, 443, a.test, '2001:db8:5::54', udp]
- [156, daemon, 203.0.113, 6, udp, 8080, c.example, 198.51.100.53, udp]
- [157, alice, 10.77.0, 6, udp, 7000, '', 'fd00:1::2', udp]
- [158, alice, 10.77.0, 4, udp, 8080, '', 192.168.1.2, udp]
- [159, guest, 203.0.113, 4, udp, 7000, '', 198.51.100.53, tcp]
- [160, guest, 192.0.2, 4, udp, 8080, b.test, 192.168.1.2, udp]
applied: before
sandbox:
  sender: alice
  allowed: ['*.www.a.test:7000', 203.0.113.0/24, '*.b.test:7000', 10.77.0.0/24, '2001:db8:b::/64', '*.b.test', '*.c.example']
  denied: [203.0.113.0/24]
  way: direct
  has_udp: false
  attempts:
  - [161, alice, 192.0.2, 4, tcp, 7000, c.example, '2001:db8:5::54', tcp]
  - [162, alice, 203.0.113, 4, udp, 8080, www.a.test, '2001:db8:5::54', udp]
  - [163, alice, 10.77.0, 6, udp, 443, b.test, 'fd00:1::2', tcp]
  - [164, alice, 192.0.2, 6, udp, 443, a.test, 192.168.1.2, udp]
  - [165, alice, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::54', udp]
  - [166, alice, 203.0.113, 4, tcp, 8080, a.test, 198.51.100.54, udp]
  - [167, alice, 192.0.2, 6, udp, 8080, www.a.test, 192.168.1.2, udp]
  - [168, alice, 10.77.0, 4, udp, 8080, a.test, 198.51.100.54, udp]
  - [169, alice, 203.0.113, 4, tcp, 443, www.a.test, '2001:db8:5::54', udp]
  - [170, alice, 192.0.2, 6, tcp, 8080, b.test, 192.168.1.2, udp]
  - [171, alice, 203.0.113, 4, udp, 7000, c.example, 'fd00:1::2', udp]
  - [172, alice, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::54', udp]
  - [173, alice, 10.77.0, 6, udp, 443, '', 'fd00:1::2', tcp]
  - [174, alice, 203.0.113, 6, udp, 7000, a.test, '2001:db8:5::53', udp]
  - [175, alice, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', tcp]
  - [176, alice, 203.0.113, 6, udp, 443, c.example, '2001:db8:5::53', udp]
  - [177, alice, 203.0.113, 4, udp, 7000, '', '2001:db8:5::53', udp]
  - [178, alice, 203.0.113, 4, udp, 443, b.test, 'fd00:1::2', udp]
  - [179, alice, 203.0.113, 4, udp, 8080, a.test, 198.51.100.54, udp]
  - [180, alice, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
  - [181, alice, 192.0.2, 4, tcp, 8080, www.a.test, '2001:db8:5::53', udp]
  - [182, alice, 10.77.0, 6, tcp, 8080, '', 198.51.100.53, udp]
  - [183, alice, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::53', udp]
  - [184, alice, 203.0.113, 6, udp, 8080, c.example, 198.51.100.54, tcp]
  - [185, alice, 10.77.0, 6, udp, 443, '', 198.51.100.54, udp]
  - [186, alice, 192.0.2, 6, tcp, 443, a.test, 198.51.100.53, udp]
  - [187, alice, 192.0.2, 6, udp, 443, '', 198.51.100.53, udp]
  - [188, alice, 192.0.2, 4, udp, 443, b.test, 198.51.100.54, tcp]
  - [189, alice, 192.0.2, 4, tcp, 7000, b.test, '2001:db8:5::54', udp]
  - [190, alice, 192.0.2, 4, tcp, 7000, b.test, 198.51.100.53, udp]
  - [191, alice, 10.77.0, 6, udp, 8080, '', 'fd00:1::2', udp]
  - [192, alice, 203.0.113, 4, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
  - [193, alice, 203.0.113, 6, tcp, 443, c.example, '2001:db8:5::54', udp]
  - [194, alice, 10.77.0, 4, udp, 8080, '', 198.51.100.53, udp]
  - [195, alice, 10.77.0, 6, udp, 443, c.example, 192.168.1.2, udp]
  - [196, alice, 203.0.113, 4, tcp, 8080, c.example, '2001:db8:5::54', udp]
  - [197, alice, 10.77.0, 4, tcp, 7000, b.test, '2001:db8:5::54', tcp]
  - [198, alice, 192.0.2, 6, udp, 443, b.test, 198.51.100.53, udp]
  - [199, alice, 192.0.2, 6, udp, 443, '', 192.168.1.2, udp]
  - [200, alice, 10.77.0, 4, tcp, 8080, c.example, 198.51.100.53, udp]
