# A name that is rejected outside a VPN.
backend: libiptc
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  proxy:
    cgroups: [meshnet-law.slice/daemon]
  upstreams:
    socks6: {url: 'socks5://[2001:db8:5::7]:1081'}
  names: {ipv6: '2001:2:0:1::/64'}
  rules:
  - from:
      groups: [4104]
    to:
      domainFiles: [some-a.test.txt]
      interfaces: [wg0, wan0]
    action: direct
  - from:
      users: [4004]
      groups: [4104]
    to:
      cidrs: [any]
      ports: [7000-8080, 7000]
    action: tproxy
    port: 12345
  - from:
      interfaces: [br-app]
      cidrs: [10.79.0.0/24, 'fd79::/64']
    to:
      domainFiles:
      - {path: below-b.test.txt, subdomains: true}
      ports: [53, 7000]
    action: proxy
  - from:
      macs: ['02:00:00:00:01:01']
    to:
      files: [site2.txt]
    action: proxy
    transport: all
    via: socks6
  - from:
      macs: ['02:00:00:00:01:01']
    to:
      cidrs: ['2001:db8:b::/64', 198.51.100.54, '2001:db8:5::54']
      domains: ['*', '*.test']
      interfaces: [wg+]
    action: direct
  - from:
      containers: [app]
    to:
      domainFiles:
      - {path: below-c.example.txt, subdomains: false}
      domains: ['*.c.example:443', '*.test']
    action: reject
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  proxy: {ports: 800-899, originalSource: true}
  names: {ipv6: '2001:2:0:1::/64', resolver: 198.51.100.54}
  rules:
  - from:
      containers: [app]
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64']
    action: direct
surroundings:
  routing:
  - {sender: daemon, key: uidrange, site: null, is_strict: false}
  - {sender: app, key: iif, site: 203.0.113, is_strict: true}
  firewall: []
  is_vpn_up: true
  neighbour:
    name: tailscale
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-legacy
attempts:
- [1, daemon, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, tcp]
- [2, app, 10.77.0, 4, tcp, 443, c.example, 'fd00:1::2', udp]
- [3, daemon, 10.77.0, 6, tcp, 8080, c.example, 'fd00:1::2', udp]
- [4, app, 192.0.2, 6, udp, 443, www.a.test, 198.51.100.54, udp]
- [5, app, 192.0.2, 6, tcp, 7000, c.example, '2001:db8:5::53', udp]
- [6, job, 10.77.0, 6, udp, 8080, c.example, 198.51.100.53, udp]
- [7, daemon, 203.0.113, 4, udp, 7000, b.test, 'fd00:1::2', udp]
- [8, daemon, 192.0.2, 4, udp, 443, b.test, 'fd00:1::2', tcp]
- [9, app, 203.0.113, 6, tcp, 8080, a.test, 'fd00:1::2', tcp]
- [10, app, 192.0.2, 4, udp, 443, www.a.test, 192.168.1.2, tcp]
- [11, bob, 203.0.113, 4, udp, 443, '', 192.168.1.2, udp]
- [12, daemon, 10.77.0, 6, tcp, 443, c.example, 192.168.1.2, udp]
- [13, daemon, 10.77.0, 4, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [14, app, 10.77.0, 4, tcp, 8080, b.test, 198.51.100.53, udp]
- [15, daemon, 203.0.113, 6, udp, 8080, c.example, 'fd00:1::2', tcp]
- [16, job, 203.0.113, 6, tcp, 7000, '', '2001:db8:5::53', tcp]
- [17, app, 192.0.2, 4, udp, 7000, b.test, '2001:db8:5::53', udp]
- [18, daemon, 203.0.113, 6, tcp, 7000, '', 198.51.100.53, tcp]
- [19, app, 10.77.0, 6, udp, 443, '', 192.168.1.2, tcp]
- [20, app, 203.0.113, 6, tcp, 443, b.test, '2001:db8:5::53', tcp]
- [21, bob, 203.0.113, 6, tcp, 7000, c.example, 198.51.100.54, udp]
- [22, app, 203.0.113, 6, tcp, 7000, b.test, 192.168.1.2, udp]
- [23, daemon, 192.0.2, 6, udp, 8080, www.a.test, 192.168.1.2, udp]
- [24, app, 10.77.0, 4, tcp, 8080, www.a.test, '2001:db8:5::53', udp]
- [25, daemon, 192.0.2, 6, udp, 7000, a.test, 198.51.100.54, tcp]
- [26, tv, 192.0.2, 4, udp, 8080, '', 192.168.1.2, udp]
- [27, daemon, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', udp]
- [28, app, 10.77.0, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [29, app, 192.0.2, 4, tcp, 443, b.test, 192.168.1.2, udp]
- [30, daemon, 10.77.0, 4, tcp, 7000, b.test, 198.51.100.53, udp]
- [31, guest, 192.0.2, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [32, daemon, 10.77.0, 4, tcp, 8080, c.example, 'fd00:1::2', udp]
- [33, daemon, 203.0.113, 4, udp, 8080, www.a.test, 198.51.100.53, tcp]
- [34, daemon, 192.0.2, 6, tcp, 443, '', 'fd00:1::2', udp]
- [35, daemon, 192.0.2, 6, udp, 7000, '', 198.51.100.54, udp]
- [36, tv, 203.0.113, 4, udp, 8080, a.test, 198.51.100.54, udp]
- [37, daemon, 203.0.113, 6, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [38, app, 192.0.2, 4, tcp, 7000, www.a.test, 'fd00:1::2', tcp]
- [39, app, 10.77.0, 6, udp, 7000, b.test, 198.51.100.53, tcp]
- [40, app, 203.0.113, 6, tcp, 8080, www.a.test, 'fd00:1::2', tcp]
- [41, phone, 203.0.113, 6, tcp, 443, a.test, 192.168.1.2, udp]
- [42, app, 192.0.2, 6, tcp, 8080, c.example, '2001:db8:5::53', tcp]
- [43, daemon, 10.77.0, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [44, app, 10.77.0, 6, udp, 443, '', 'fd00:1::2', udp]
- [45, daemon, 203.0.113, 6, udp, 8080, c.example, 198.51.100.53, tcp]
- [46, bob, 10.77.0, 4, udp, 7000, '', 198.51.100.54, udp]
- [47, app, 192.0.2, 6, udp, 8080, www.a.test, 198.51.100.53, udp]
- [48, app, 203.0.113, 6, udp, 7000, b.test, 192.168.1.2, udp]
- [49, app, 203.0.113, 6, udp, 443, c.example, 'fd00:1::2', udp]
- [50, daemon, 192.0.2, 4, udp, 7000, a.test, 198.51.100.53, udp]
- [51, bob, 203.0.113, 4, tcp, 443, c.example, 198.51.100.54, udp]
- [52, app, 203.0.113, 4, tcp, 443, c.example, 192.168.1.2, tcp]
- [53, app, 192.0.2, 4, udp, 8080, b.test, '2001:db8:5::54', tcp]
- [54, app, 10.77.0, 6, tcp, 7000, '', 198.51.100.54, tcp]
- [55, daemon, 10.77.0, 4, udp, 443, b.test, '2001:db8:5::53', udp]
- [56, daemon, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, udp]
- [57, app, 10.77.0, 6, tcp, 7000, c.example, 198.51.100.54, tcp]
- [58, daemon, 10.77.0, 6, udp, 8080, a.test, '2001:db8:5::53', tcp]
- [59, app, 192.0.2, 6, udp, 443, b.test, 198.51.100.54, tcp]
- [60, app, 203.0.113, 6, tcp, 7000, '', 198.51.100.53, tcp]
- [61, phone, 192.0.2, 6, tcp, 443, b.test, 198.51.100.54, tcp]
- [62, daemon, 203.0.113, 4, udp, 443, '', 'fd00:1::2', udp]
- [63, daemon, 192.0.2, 4, udp, 443, c.example, 192.168.1.2, udp]
- [64, daemon, 203.0.113, 4, udp, 443, c.example, 198.51.100.53, udp]
- [65, app, 192.0.2, 6, tcp, 8080, a.test, 198.51.100.53, tcp]
- [66, app, 192.0.2, 4, tcp, 8080, '', 198.51.100.53, udp]
- [67, app, 203.0.113, 6, udp, 443, c.example, '2001:db8:5::53', udp]
- [68, app, 10.77.0, 6, udp, 443, '', 'fd00:1::2', tcp]
- [69, daemon, 10.77.0, 6, tcp, 443, b.test, 192.168.1.2, udp]
- [70, daemon, 192.0.2, 6, tcp, 8080, a.test, 198.51.100.54, udp]
- [71, phone, 203.0.113, 6, udp, 7000, www.a.test, 198.51.100.53, tcp]
- [72, daemon, 10.77.0, 6, udp, 7000, '', 'fd00:1::2', udp]
- [73, daemon, 10.77.0, 6, tcp, 443, a.test, 198.51.100.54, udp]
- [74, app, 192.0.2, 4, udp, 7000, a.test, '2001:db8:5::53', udp]
- [75, daemon, 203.0.113, 4, udp, 7000, www.a.test, 'fd00:1::2', tcp]
- [76, phone, 10.77.0, 4, udp, 7000, '', 192.168.1.2, udp]
- [77, daemon, 203.0.113, 4, tcp, 443, '', 'fd00:1::2', tcp]
- [78, daemon, 10.77.0, 4, udp, 7000, a.test, 198.51.100.54, udp]
- [79, daemon, 203.0.113, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [80, app, 10.77.0, 4, tcp, 7000, c.example, 'fd00:1::2', udp]
- [81, bob, 192.0.2, 6, udp, 8080, a.test, 'fd00:1::2', udp]
- [82, app, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::54', udp]
- [83, app, 192.0.2, 4, tcp, 7000, a.test, 'fd00:1::2', udp]
- [84, app, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [85, app, 203.0.113, 4, udp, 7000, c.example, 198.51.100.53, udp]
- [86, job, 10.77.0, 4, udp, 7000, www.a.test, '2001:db8:5::54', udp]
- [87, daemon, 203.0.113, 4, udp, 7000, a.test, 198.51.100.54, udp]
- [88, app, 203.0.113, 4, udp, 443, '', '2001:db8:5::53', tcp]
- [89, app, 10.77.0, 6, udp, 443, '', 192.168.1.2, tcp]
- [90, app, 192.0.2, 6, tcp, 443, www.a.test, 192.168.1.2, tcp]
- [91, daemon, 10.77.0, 6, tcp, 443, '', '2001:db8:5::54', tcp]
- [92, app, 192.0.2, 6, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [93, daemon, 10.77.0, 4, tcp, 7000, a.test, '2001:db8:5::54', tcp]
- [94, daemon, 10.77.0, 4, udp, 8080, a.test, 198.51.100.54, udp]
- [95, app, 203.0.113, 6, tcp, 8080, a.test, 198.51.100.53, udp]
- [96, tv, 192.0.2, 4, udp, 443, '', '2001:db8:5::54', udp]
- [97, app, 203.0.113, 4, udp, 8080, b.test, 198.51.100.53, tcp]
- [98, app, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::54', tcp]
- [99, app, 192.0.2, 4, tcp, 443, '', 198.51.100.54, udp]
- [100, app, 10.77.0, 6, udp, 443, '', 'fd00:1::2', udp]
- [101, alice, 203.0.113, 6, tcp, 7000, c.example, 198.51.100.53, udp]
- [102, app, 10.77.0, 6, udp, 443, c.example, 198.51.100.54, tcp]
- [103, app, 10.77.0, 4, tcp, 443, '', 198.51.100.54, tcp]
- [104, daemon, 203.0.113, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [105, app, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::53', udp]
- [106, alice, 203.0.113, 6, tcp, 443, '', 198.51.100.53, tcp]
- [107, app, 203.0.113, 6, udp, 7000, '', 198.51.100.54, udp]
- [108, app, 192.0.2, 4, udp, 8080, c.example, 198.51.100.53, udp]
- [109, app, 10.77.0, 4, tcp, 443, '', '2001:db8:5::54', tcp]
- [110, app, 10.77.0, 4, tcp, 8080, '', 192.168.1.2, udp]
- [111, guest, 203.0.113, 4, udp, 8080, c.example, 192.168.1.2, udp]
- [112, app, 192.0.2, 4, udp, 8080, a.test, 198.51.100.54, udp]
- [113, app, 203.0.113, 6, udp, 7000, a.test, 198.51.100.53, tcp]
- [114, app, 203.0.113, 4, udp, 443, '', 198.51.100.53, tcp]
- [115, app, 203.0.113, 6, tcp, 443, b.test, '2001:db8:5::54', udp]
- [116, phone, 10.77.0, 4, udp, 8080, '', '2001:db8:5::53', udp]
- [117, daemon, 10.77.0, 4, udp, 443, c.example, 'fd00:1::2', udp]
- [118, daemon, 203.0.113, 4, tcp, 7000, c.example, 198.51.100.54, udp]
- [119, daemon, 203.0.113, 6, udp, 8080, a.test, 'fd00:1::2', tcp]
- [120, daemon, 10.77.0, 4, udp, 443, '', '2001:db8:5::53', tcp]
- [121, phone, 203.0.113, 4, tcp, 8080, a.test, 'fd00:1::2', tcp]
- [122, daemon, 203.0.113, 4, udp, 443, a.test, 192.168.1.2, udp]
- [123, app, 192.0.2, 6, udp, 443, '', 198.51.100.54, tcp]
- [124, daemon, 10.77.0, 6, udp, 8080, www.a.test, '2001:db8:5::54', udp]
- [125, daemon, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [126, bob, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::53', tcp]
- [127, app, 10.77.0, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [128, app, 192.0.2, 6, tcp, 7000, '', 'fd00:1::2', udp]
- [129, app, 10.77.0, 4, tcp, 443, c.example, 198.51.100.54, tcp]
- [130, daemon, 203.0.113, 6, udp, 7000, b.test, 198.51.100.54, udp]
- [131, tv, 10.77.0, 6, udp, 443, b.test, '2001:db8:5::53', udp]
- [132, app, 203.0.113, 4, tcp, 7000, a.test, 198.51.100.54, udp]
- [133, app, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [134, daemon, 10.77.0, 4, udp, 443, b.test, 198.51.100.53, udp]
- [135, daemon, 192.0.2, 6, tcp, 443, '', 'fd00:1::2', udp]
- [136, daemon, 203.0.113, 6, udp, 443, '', '2001:db8:5::53', udp]
- [137, app, 192.0.2, 4, udp, 8080, '', '2001:db8:5::53', tcp]
- [138, app, 203.0.113, 6, udp, 8080, b.test, 'fd00:1::2', udp]
- [139, app, 10.77.0, 4, udp, 443, '', '2001:db8:5::53', udp]
- [140, daemon, 192.0.2, 6, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [141, bob, 10.77.0, 4, udp, 8080, '', 198.51.100.53, tcp]
- [142, daemon, 10.77.0, 4, udp, 443, www.a.test, 'fd00:1::2', udp]
- [143, daemon, 203.0.113, 6, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [144, daemon, 192.0.2, 6, tcp, 8080, a.test, 'fd00:1::2', udp]
- [145, app, 203.0.113, 6, udp, 8080, '', 198.51.100.53, tcp]
- [146, bob, 203.0.113, 4, udp, 8080, '', 198.51.100.53, tcp]
- [147, app, 203.0.113, 4, udp, 7000, c.example, '2001:db8:5::53', udp]
- [148, daemon, 10.77.0, 6, tcp, 8080, c.example, '2001:db8:5::53', udp]
- [149, app, 203.0.113, 4, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [150, app, 10.77.0, 4, udp, 7000, c.example, '2001:db8:5::53', udp]
- [151, app, 192.0.2, 4, udp, 7000, b.test, 'fd00:1::2', udp]
- [152, app, 203.0.113, 6, udp, 8080, b.test, 198.51.100.54, udp]
- [153, app, 203.0.113, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [154, daemon, 10.77.0, 6, tcp, 7000, b.test, 198.51.100.53, udp]
- [155, app, 10.77.0, 4, tcp, 8080, www.a.test, 'fd00:1::2', tcp]
- [156, daemon, 10.77.0, 6, udp, 8080, b.test, 'fd00:1::2', tcp]
- [157, app, 203.0.113, 4, udp, 443, '', '2001:db8:5::53', udp]
- [158, app, 203.0.113, 6, tcp, 8080, b.test, 198.51.100.53, tcp]
- [159, daemon, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', tcp]
- [160, daemon, 192.0.2, 6, tcp, 8080, '', 'fd00:1::2', tcp]
applied: after
sandbox:
  sender: alice
  allowed: ['2001:db8:a::/64', 'fd77::/64', 192.0.2.0/24, '2001:db8:b::/64']
  denied: ['*.a.test:7000']
  way: direct
  has_udp: true
  attempts:
  - [161, alice, 192.0.2, 6, tcp, 8080, b.test, '2001:db8:5::54', udp]
  - [162, alice, 10.77.0, 6, tcp, 7000, c.example, 'fd00:1::2', udp]
  - [163, alice, 192.0.2, 4, udp, 443, www.a.test, 198.51.100.54, udp]
  - [164, alice, 203.0.113, 4, tcp, 7000, c.example, '2001:db8:5::53', udp]
  - [165, alice, 10.77.0, 4, tcp, 7000, www.a.test, 'fd00:1::2', udp]
  - [166, alice, 192.0.2, 4, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
  - [167, alice, 10.77.0, 6, tcp, 8080, '', '2001:db8:5::53', udp]
  - [168, alice, 192.0.2, 6, udp, 8080, '', 192.168.1.2, udp]
  - [169, alice, 10.77.0, 6, udp, 443, c.example, 'fd00:1::2', udp]
  - [170, alice, 10.77.0, 6, udp, 8080, b.test, 192.168.1.2, udp]
  - [171, alice, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::54', udp]
  - [172, alice, 10.77.0, 4, tcp, 7000, www.a.test, 198.51.100.53, udp]
  - [173, alice, 10.77.0, 6, tcp, 7000, a.test, 'fd00:1::2', tcp]
  - [174, alice, 203.0.113, 6, udp, 443, c.example, '2001:db8:5::54', udp]
  - [175, alice, 10.77.0, 6, udp, 8080, b.test, '2001:db8:5::54', udp]
  - [176, alice, 10.77.0, 6, tcp, 443, a.test, 192.168.1.2, udp]
  - [177, alice, 10.77.0, 6, udp, 7000, b.test, 198.51.100.53, tcp]
  - [178, alice, 203.0.113, 4, tcp, 8080, www.a.test, 'fd00:1::2', tcp]
  - [179, alice, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.54, udp]
  - [180, alice, 10.77.0, 6, tcp, 8080, www.a.test, 198.51.100.54, tcp]
  - [181, alice, 203.0.113, 6, tcp, 7000, a.test, '2001:db8:5::54', udp]
  - [182, alice, 10.77.0, 6, udp, 8080, a.test, '2001:db8:5::54', udp]
  - [183, alice, 10.77.0, 4, tcp, 8080, c.example, 192.168.1.2, udp]
  - [184, alice, 192.0.2, 4, udp, 443, '', 'fd00:1::2', udp]
  - [185, alice, 192.0.2, 4, tcp, 443, a.test, '2001:db8:5::53', udp]
  - [186, alice, 10.77.0, 6, tcp, 8080, c.example, 'fd00:1::2', udp]
  - [187, alice, 203.0.113, 6, udp, 443, a.test, 192.168.1.2, tcp]
  - [188, alice, 10.77.0, 6, tcp, 7000, b.test, 198.51.100.54, udp]
  - [189, alice, 10.77.0, 6, udp, 8080, '', 198.51.100.53, tcp]
  - [190, alice, 203.0.113, 6, tcp, 7000, www.a.test, 'fd00:1::2', udp]
  - [191, alice, 10.77.0, 6, udp, 7000, '', 198.51.100.54, tcp]
  - [192, alice, 10.77.0, 4, tcp, 7000, '', '2001:db8:5::54', tcp]
  - [193, alice, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::54', udp]
  - [194, alice, 192.0.2, 4, udp, 8080, '', '2001:db8:5::53', tcp]
  - [195, alice, 192.0.2, 4, tcp, 7000, '', 198.51.100.54, udp]
  - [196, alice, 10.77.0, 6, udp, 443, '', 198.51.100.53, tcp]
  - [197, alice, 192.0.2, 4, udp, 7000, '', '2001:db8:5::53', tcp]
  - [198, alice, 10.77.0, 6, tcp, 8080, www.a.test, 198.51.100.53, udp]
  - [199, alice, 192.0.2, 4, udp, 8080, a.test, 192.168.1.2, tcp]
  - [200, alice, 192.0.2, 6, udp, 443, b.test, 198.51.100.53, udp]
