# A name with a direct port, and an upstream outside the VPN.
backend: iptables-legacy
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  rules:
  - from:
      macs: ['02:00:00:00:00:30']
    to:
      cidrs: [0.0.0.0/0]
      ports: [8080]
    action: reject
    transport: tcp
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  upstreams:
    socks6: {url: 'socks5://[2001:db8:5::7]:1081', user: bob, passwordFile: password}
  names: {resolver: 198.51.100.54}
  rules:
  - from:
      cidrs: [192.168.1.0/24, 'fd00:1::/64']
    to:
      domains: ['*.a.test:443', '*.c.example']
      cidrs: [203.0.113.0/24, '2001:db8:a::/64']
      ports: [53, 443]
    action: direct
  - from:
      cidrs: [attached]
    to:
      domainFiles:
      - {path: below-a.test.txt, subdomains: true}
      cidrs: [any, host]
      ports: [53]
    action: direct
  - from:
      cidrs: [192.168.1.0/24, 'fd00:1::/64']
    to:
      domainFiles: [below-c.example.txt]
    action: proxy
    transport: all
    via: socks6
  - from:
      interfaces: [guest0]
    to:
      files: [site2.txt]
      domains: ['*.a.test:443', '*:7000']
      ports: [7000]
    action: proxy
  - from:
      cidrs: [any]
    action: direct
    to:
      interfaces: [wg+]
  - from:
      cidrs: [any]
    action: reject
surroundings:
  routing: []
  firewall:
  - label: wall0
    tool: iptables-legacy
    sender: guest
    key: addresses
    verdict: reject
    families: [4]
    site: 192.0.2
    service: [udp, 8080]
    exit: ''
  is_vpn_up: true
  neighbour:
    name: tailscale-nftables
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-legacy
attempts:
- [1, daemon, 10.77.0, 4, tcp, 7000, '', 198.51.100.54, udp]
- [2, tv, 192.0.2, 4, udp, 443, www.a.test, 'fd00:1::2', udp]
- [3, guest, 192.0.2, 6, udp, 443, b.test, '2001:db8:5::53', tcp]
- [4, guest, 10.77.0, 6, tcp, 443, b.test, '2001:db8:5::54', udp]
- [5, tv, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::53', udp]
- [6, job, 192.0.2, 4, udp, 7000, '', 'fd00:1::2', tcp]
- [7, tv, 203.0.113, 4, tcp, 443, c.example, 192.168.1.2, udp]
- [8, tv, 10.77.0, 4, tcp, 7000, b.test, 192.168.1.2, udp]
- [9, guest, 10.77.0, 6, tcp, 8080, a.test, 192.168.1.2, tcp]
- [10, tv, 203.0.113, 4, udp, 8080, a.test, 'fd00:1::2', tcp]
- [11, tv, 10.77.0, 4, udp, 7000, c.example, 'fd00:1::2', udp]
- [12, tv, 10.77.0, 6, udp, 7000, a.test, 198.51.100.54, udp]
- [13, guest, 10.77.0, 6, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [14, tv, 10.77.0, 6, udp, 443, c.example, '2001:db8:5::53', udp]
- [15, tv, 10.77.0, 4, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [16, bob, 192.0.2, 6, tcp, 8080, a.test, 192.168.1.2, udp]
- [17, tv, 10.77.0, 6, tcp, 8080, b.test, 198.51.100.53, udp]
- [18, guest, 10.77.0, 6, udp, 443, c.example, '2001:db8:5::53', udp]
- [19, guest, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [20, tv, 203.0.113, 4, udp, 443, '', 192.168.1.2, udp]
- [21, phone, 10.77.0, 6, udp, 8080, b.test, '2001:db8:5::54', udp]
- [22, guest, 192.0.2, 6, udp, 7000, www.a.test, 192.168.1.2, udp]
- [23, tv, 10.77.0, 6, udp, 443, '', 198.51.100.53, tcp]
- [24, guest, 192.0.2, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [25, guest, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', tcp]
- [26, alice, 192.0.2, 6, tcp, 7000, '', 192.168.1.2, tcp]
- [27, tv, 10.77.0, 6, tcp, 7000, '', 198.51.100.53, udp]
- [28, guest, 203.0.113, 6, udp, 7000, b.test, 192.168.1.2, udp]
- [29, tv, 10.77.0, 4, udp, 443, a.test, '2001:db8:5::54', udp]
- [30, guest, 203.0.113, 4, udp, 7000, a.test, 198.51.100.54, tcp]
- [31, phone, 203.0.113, 4, udp, 7000, '', 198.51.100.54, tcp]
- [32, tv, 10.77.0, 6, udp, 7000, '', 198.51.100.54, tcp]
- [33, guest, 10.77.0, 6, tcp, 443, www.a.test, 198.51.100.53, tcp]
- [34, tv, 10.77.0, 6, udp, 8080, b.test, 192.168.1.2, tcp]
- [35, tv, 10.77.0, 6, udp, 443, c.example, '2001:db8:5::54', udp]
- [36, job, 10.77.0, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [37, tv, 192.0.2, 6, tcp, 443, b.test, 192.168.1.2, udp]
- [38, tv, 10.77.0, 4, udp, 443, c.example, 198.51.100.53, tcp]
- [39, guest, 203.0.113, 4, tcp, 8080, c.example, 198.51.100.53, udp]
- [40, guest, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', tcp]
- [41, tv, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.54, tcp]
- [42, guest, 192.0.2, 6, tcp, 443, www.a.test, 192.168.1.2, tcp]
- [43, tv, 10.77.0, 6, udp, 7000, a.test, '2001:db8:5::54', udp]
- [44, tv, 10.77.0, 4, udp, 8080, '', 198.51.100.54, tcp]
- [45, tv, 192.0.2, 6, udp, 8080, www.a.test, 192.168.1.2, udp]
- [46, phone, 192.0.2, 6, udp, 7000, c.example, '2001:db8:5::54', udp]
- [47, tv, 203.0.113, 6, udp, 8080, '', 192.168.1.2, udp]
- [48, guest, 203.0.113, 4, tcp, 443, '', 198.51.100.53, udp]
- [49, tv, 10.77.0, 4, udp, 443, b.test, '2001:db8:5::54', udp]
- [50, tv, 192.0.2, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [51, phone, 203.0.113, 6, tcp, 7000, b.test, 192.168.1.2, udp]
- [52, guest, 192.0.2, 6, tcp, 7000, c.example, 198.51.100.54, tcp]
- [53, guest, 10.77.0, 6, tcp, 443, '', 'fd00:1::2', udp]
- [54, tv, 192.0.2, 4, tcp, 8080, b.test, '2001:db8:5::53', udp]
- [55, tv, 192.0.2, 6, udp, 8080, b.test, 198.51.100.54, udp]
- [56, phone, 192.0.2, 4, tcp, 443, '', 'fd00:1::2', udp]
- [57, guest, 203.0.113, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [58, tv, 192.0.2, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [59, tv, 203.0.113, 6, udp, 443, a.test, 198.51.100.53, udp]
- [60, guest, 10.77.0, 4, udp, 443, a.test, 198.51.100.54, udp]
- [61, alice, 10.77.0, 4, tcp, 7000, c.example, 198.51.100.54, udp]
- [62, tv, 203.0.113, 4, udp, 443, www.a.test, 192.168.1.2, udp]
- [63, tv, 10.77.0, 6, tcp, 7000, c.example, 192.168.1.2, tcp]
- [64, tv, 203.0.113, 4, udp, 7000, '', '2001:db8:5::53', udp]
- [65, guest, 192.0.2, 4, udp, 8080, c.example, 198.51.100.53, udp]
- [66, guest, 10.77.0, 4, tcp, 443, '', 198.51.100.53, udp]
- [67, guest, 203.0.113, 4, tcp, 8080, c.example, '2001:db8:5::53', tcp]
- [68, tv, 203.0.113, 6, tcp, 8080, a.test, 198.51.100.53, udp]
- [69, guest, 203.0.113, 6, tcp, 443, b.test, 'fd00:1::2', udp]
- [70, tv, 203.0.113, 4, tcp, 443, c.example, '2001:db8:5::53', udp]
- [71, alice, 10.77.0, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [72, tv, 203.0.113, 4, udp, 443, a.test, '2001:db8:5::54', udp]
- [73, tv, 10.77.0, 6, tcp, 443, '', 198.51.100.53, tcp]
- [74, guest, 203.0.113, 4, udp, 443, a.test, 'fd00:1::2', udp]
- [75, guest, 203.0.113, 4, tcp, 443, a.test, 198.51.100.54, tcp]
- [76, job, 192.0.2, 6, tcp, 7000, www.a.test, 192.168.1.2, tcp]
- [77, tv, 203.0.113, 6, udp, 8080, b.test, '2001:db8:5::53', udp]
- [78, tv, 192.0.2, 4, tcp, 8080, '', 'fd00:1::2', tcp]
- [79, guest, 192.0.2, 6, tcp, 7000, a.test, 192.168.1.2, udp]
- [80, tv, 10.77.0, 6, tcp, 443, '', 192.168.1.2, udp]
- [81, tv, 192.0.2, 6, tcp, 8080, '', 198.51.100.54, tcp]
- [82, tv, 203.0.113, 4, tcp, 7000, www.a.test, '2001:db8:5::54', udp]
- [83, guest, 192.0.2, 4, tcp, 7000, '', 'fd00:1::2', udp]
- [84, tv, 10.77.0, 6, tcp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [85, guest, 192.0.2, 4, tcp, 7000, a.test, 198.51.100.54, udp]
- [86, bob, 203.0.113, 4, udp, 8080, '', 198.51.100.54, udp]
- [87, tv, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::53', tcp]
- [88, tv, 192.0.2, 6, tcp, 8080, www.a.test, 'fd00:1::2', tcp]
- [89, tv, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [90, guest, 192.0.2, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [91, alice, 192.0.2, 4, udp, 8080, b.test, 198.51.100.54, udp]
- [92, tv, 203.0.113, 6, udp, 443, b.test, 'fd00:1::2', udp]
- [93, guest, 192.0.2, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [94, tv, 192.0.2, 6, udp, 8080, c.example, 192.168.1.2, udp]
- [95, tv, 10.77.0, 4, tcp, 8080, '', 192.168.1.2, udp]
- [96, daemon, 203.0.113, 6, tcp, 443, '', 'fd00:1::2', udp]
- [97, tv, 203.0.113, 6, tcp, 443, '', 198.51.100.53, udp]
- [98, tv, 203.0.113, 6, tcp, 7000, a.test, '2001:db8:5::53', udp]
- [99, tv, 203.0.113, 6, tcp, 443, '', 'fd00:1::2', tcp]
- [100, guest, 192.0.2, 4, tcp, 8080, c.example, 192.168.1.2, udp]
- [101, alice, 203.0.113, 6, tcp, 8080, a.test, 192.168.1.2, udp]
- [102, guest, 10.77.0, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [103, tv, 203.0.113, 6, udp, 7000, b.test, '2001:db8:5::54', tcp]
- [104, guest, 192.0.2, 4, tcp, 443, b.test, 198.51.100.54, udp]
- [105, guest, 10.77.0, 4, tcp, 8080, '', 'fd00:1::2', tcp]
- [106, tv, 10.77.0, 6, tcp, 7000, b.test, 'fd00:1::2', udp]
- [107, guest, 192.0.2, 6, tcp, 7000, b.test, 'fd00:1::2', tcp]
- [108, tv, 192.0.2, 4, udp, 7000, a.test, 198.51.100.53, udp]
- [109, guest, 192.0.2, 6, tcp, 7000, b.test, 192.168.1.2, udp]
- [110, tv, 10.77.0, 6, tcp, 7000, c.example, 192.168.1.2, udp]
- [111, tv, 192.0.2, 4, tcp, 7000, c.example, '2001:db8:5::53', tcp]
- [112, tv, 192.0.2, 4, udp, 8080, a.test, '2001:db8:5::53', udp]
- [113, tv, 192.0.2, 4, tcp, 443, '', 198.51.100.54, tcp]
- [114, guest, 192.0.2, 6, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [115, guest, 10.77.0, 4, tcp, 7000, '', 192.168.1.2, tcp]
- [116, tv, 192.0.2, 4, udp, 7000, a.test, 192.168.1.2, udp]
- [117, guest, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [118, tv, 192.0.2, 6, tcp, 443, '', '2001:db8:5::53', tcp]
- [119, guest, 203.0.113, 6, tcp, 7000, c.example, '2001:db8:5::54', udp]
- [120, tv, 192.0.2, 6, udp, 443, www.a.test, 198.51.100.54, udp]
- [121, guest, 192.0.2, 6, tcp, 7000, c.example, '2001:db8:5::54', udp]
- [122, tv, 192.0.2, 4, tcp, 8080, www.a.test, 198.51.100.54, tcp]
- [123, guest, 192.0.2, 4, tcp, 443, c.example, 198.51.100.53, tcp]
- [124, guest, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::54', tcp]
- [125, tv, 192.0.2, 6, tcp, 443, '', 'fd00:1::2', tcp]
- [126, job, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [127, guest, 10.77.0, 6, tcp, 443, '', '2001:db8:5::54', tcp]
- [128, tv, 192.0.2, 4, udp, 8080, c.example, 'fd00:1::2', udp]
- [129, guest, 203.0.113, 4, udp, 443, '', 'fd00:1::2', udp]
- [130, guest, 203.0.113, 4, tcp, 443, a.test, '2001:db8:5::54', udp]
- [131, app, 203.0.113, 4, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [132, tv, 10.77.0, 6, tcp, 8080, b.test, 198.51.100.54, tcp]
- [133, tv, 10.77.0, 4, udp, 7000, www.a.test, 198.51.100.53, tcp]
- [134, tv, 203.0.113, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [135, tv, 203.0.113, 6, udp, 7000, '', 198.51.100.54, tcp]
- [136, phone, 10.77.0, 6, udp, 8080, b.test, 198.51.100.53, udp]
- [137, tv, 192.0.2, 4, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [138, tv, 192.0.2, 4, udp, 7000, '', 192.168.1.2, udp]
- [139, guest, 203.0.113, 4, udp, 443, b.test, 'fd00:1::2', udp]
- [140, tv, 10.77.0, 4, udp, 443, '', 198.51.100.54, udp]
- [141, job, 10.77.0, 4, tcp, 8080, c.example, 198.51.100.53, tcp]
- [142, guest, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [143, guest, 10.77.0, 4, tcp, 7000, a.test, '2001:db8:5::53', udp]
- [144, tv, 192.0.2, 6, udp, 8080, c.example, 'fd00:1::2', tcp]
- [145, tv, 10.77.0, 6, udp, 8080, a.test, 198.51.100.54, udp]
- [146, bob, 203.0.113, 4, udp, 7000, c.example, 'fd00:1::2', udp]
- [147, tv, 192.0.2, 4, udp, 8080, c.example, '2001:db8:5::54', tcp]
- [148, guest, 10.77.0, 4, udp, 7000, a.test, 192.168.1.2, udp]
- [149, guest, 192.0.2, 6, tcp, 8080, c.example, 'fd00:1::2', udp]
- [150, guest, 10.77.0, 6, tcp, 8080, c.example, 192.168.1.2, udp]
- [151, app, 192.0.2, 4, tcp, 443, www.a.test, '2001:db8:5::54', udp]
- [152, guest, 192.0.2, 6, tcp, 7000, c.example, '2001:db8:5::53', udp]
- [153, tv, 203.0.113, 4, tcp, 443, b.test, 198.51.100.53, tcp]
- [154, tv, 192.0.2, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [155, guest, 192.0.2, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [156, app, 192.0.2, 6, udp, 7000, c.example, 198.51.100.53, udp]
- [157, tv, 203.0.113, 6, tcp, 8080, www.a.test, 198.51.100.53, tcp]
- [158, guest, 10.77.0, 6, udp, 8080, b.test, 'fd00:1::2', udp]
- [159, guest, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::53', udp]
- [160, tv, 203.0.113, 4, udp, 7000, b.test, 192.168.1.2, udp]
applied: after
sandbox: null
