# A rejected real address, and another spec's upstream.
backend: iptables-legacy
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  upstreams:
    socks: {url: 'socks5://198.51.100.7:1080'}
  names: {ipv6: '2001:2:0:1::/64', addresses: synthetic}
  routing:
    replyVia: [100.64.0.1, '2001:db8:f::1']
    replyPorts: [8080]
    replyMacs: ['02:00:00:00:09:09']
  rules:
  - from:
      users: ['*']
    to:
      files: [site0.txt]
    action: proxy
  - from:
      users: [4001-4004]
    to:
      domainFiles:
      - {path: some-b.test.txt, subdomains: true}
      domains: ['*.test:7000']
      ports: [7000-8080]
    action: proxy
  - from:
      users: ['*']
    to:
      cidrs: [10.77.0.0/24, 'fd77::/64']
      ports: [7000-8080, 7000]
    action: direct
    transport: all
  - from:
      groups: [4101]
      users: [4001]
    action: proxy
    via: socks
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  proxy:
    groups: [4104]
  upstreams:
    socks: {url: 'socks5://198.51.100.7:1080'}
  names: {ipv6: '2001:2:0:1::/64', addresses: real}
  rules:
  - from:
      users: [4001]
    to:
      domains: ['*.b.test', '*.test']
    action: direct
  - from:
      containers: [app]
    to:
      domains: ['*.a.test', a.test]
      ports: [7000, 443]
    action: proxy
    via: socks
  - from:
      users: ['*']
      groups: [4101]
    to:
      files: [site0.txt]
      cidrs: [any, host]
      ports: [7000-8080]
    action: reject
  - from:
      cidrs: [10.79.0.1, 'fd79::1']
    to:
      domains: ['*.a.test', '*.b.test']
      cidrs: [any, host]
      ports: [443]
    action: proxy
    transport: tcp
  - from:
      macs: ['02:00:00:00:01:01']
    to:
      domains: ['*.c.example']
    action: proxy
    transport: udp
surroundings:
  routing: []
  firewall: []
  is_vpn_up: true
  neighbour:
    name: docker
    link: br-app
    addresses: [10.79.0.1, 'fd79::1']
    iptables: iptables-legacy
attempts:
- [1, guest, 10.77.0, 6, tcp, 7000, c.example, 192.168.1.2, udp]
- [2, alice, 203.0.113, 6, tcp, 7000, a.test, '2001:db8:5::53', tcp]
- [3, alice, 192.0.2, 4, tcp, 7000, '', 198.51.100.54, udp]
- [4, alice, 203.0.113, 4, tcp, 8080, b.test, '2001:db8:5::54', tcp]
- [5, alice, 10.77.0, 6, tcp, 8080, a.test, 198.51.100.53, udp]
- [6, tv, 192.0.2, 4, udp, 7000, c.example, 198.51.100.54, tcp]
- [7, app, 203.0.113, 6, tcp, 7000, c.example, 192.168.1.2, udp]
- [8, app, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [9, alice, 192.0.2, 4, tcp, 7000, a.test, 198.51.100.54, udp]
- [10, app, 192.0.2, 6, udp, 7000, '', 'fd00:1::2', udp]
- [11, alice, 10.77.0, 4, udp, 8080, c.example, 192.168.1.2, tcp]
- [12, app, 203.0.113, 4, tcp, 7000, a.test, 198.51.100.54, udp]
- [13, app, 203.0.113, 6, tcp, 7000, a.test, 'fd00:1::2', tcp]
- [14, app, 10.77.0, 6, tcp, 7000, b.test, 192.168.1.2, tcp]
- [15, alice, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [16, job, 10.77.0, 4, tcp, 7000, '', 198.51.100.54, tcp]
- [17, alice, 192.0.2, 4, tcp, 7000, '', 198.51.100.54, udp]
- [18, app, 203.0.113, 6, udp, 7000, b.test, 'fd00:1::2', udp]
- [19, alice, 203.0.113, 6, tcp, 443, b.test, 198.51.100.54, tcp]
- [20, app, 203.0.113, 6, udp, 7000, c.example, 198.51.100.53, udp]
- [21, app, 203.0.113, 4, tcp, 7000, b.test, 'fd00:1::2', tcp]
- [22, alice, 192.0.2, 6, udp, 7000, a.test, 198.51.100.53, udp]
- [23, app, 203.0.113, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [24, app, 192.0.2, 4, tcp, 8080, '', 'fd00:1::2', tcp]
- [25, app, 10.77.0, 6, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [26, daemon, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.54, udp]
- [27, alice, 192.0.2, 6, tcp, 8080, a.test, 192.168.1.2, tcp]
- [28, alice, 192.0.2, 6, tcp, 7000, a.test, '2001:db8:5::53', udp]
- [29, app, 10.77.0, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [30, alice, 10.77.0, 4, udp, 8080, '', '2001:db8:5::54', tcp]
- [31, daemon, 10.77.0, 6, udp, 7000, '', 192.168.1.2, udp]
- [32, alice, 10.77.0, 6, udp, 7000, c.example, 192.168.1.2, udp]
- [33, alice, 10.77.0, 4, tcp, 443, '', 192.168.1.2, tcp]
- [34, alice, 203.0.113, 6, tcp, 8080, a.test, 'fd00:1::2', udp]
- [35, alice, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [36, daemon, 192.0.2, 6, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [37, alice, 10.77.0, 4, udp, 443, c.example, 198.51.100.53, udp]
- [38, app, 10.77.0, 4, tcp, 8080, b.test, '2001:db8:5::54', tcp]
- [39, alice, 192.0.2, 4, udp, 443, b.test, '2001:db8:5::53', udp]
- [40, app, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, udp]
- [41, guest, 10.77.0, 6, udp, 7000, a.test, 198.51.100.54, udp]
- [42, alice, 203.0.113, 4, udp, 7000, www.a.test, 192.168.1.2, tcp]
- [43, app, 10.77.0, 4, udp, 7000, '', 'fd00:1::2', tcp]
- [44, alice, 203.0.113, 4, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [45, app, 203.0.113, 4, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [46, guest, 203.0.113, 6, udp, 7000, www.a.test, 192.168.1.2, udp]
- [47, alice, 192.0.2, 4, udp, 8080, '', '2001:db8:5::53', udp]
- [48, app, 192.0.2, 4, udp, 8080, '', 198.51.100.54, tcp]
- [49, app, 203.0.113, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [50, alice, 192.0.2, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [51, tv, 203.0.113, 6, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [52, alice, 203.0.113, 6, tcp, 8080, '', 192.168.1.2, tcp]
- [53, app, 192.0.2, 4, udp, 7000, '', 192.168.1.2, udp]
- [54, app, 203.0.113, 6, udp, 8080, '', 'fd00:1::2', udp]
- [55, app, 10.77.0, 6, tcp, 443, '', 192.168.1.2, udp]
- [56, job, 10.77.0, 4, udp, 8080, b.test, 'fd00:1::2', udp]
- [57, app, 10.77.0, 4, tcp, 443, b.test, 198.51.100.54, tcp]
- [58, app, 10.77.0, 6, tcp, 443, www.a.test, 198.51.100.54, udp]
- [59, app, 192.0.2, 4, udp, 8080, c.example, 'fd00:1::2', udp]
- [60, app, 10.77.0, 4, tcp, 8080, a.test, '2001:db8:5::53', tcp]
- [61, bob, 203.0.113, 4, udp, 8080, c.example, 198.51.100.53, udp]
- [62, app, 203.0.113, 4, tcp, 443, a.test, 198.51.100.54, udp]
- [63, alice, 10.77.0, 4, udp, 7000, c.example, '2001:db8:5::54', udp]
- [64, alice, 203.0.113, 6, udp, 7000, www.a.test, 198.51.100.54, udp]
- [65, app, 192.0.2, 6, tcp, 8080, b.test, 198.51.100.54, udp]
- [66, daemon, 203.0.113, 4, udp, 443, a.test, 198.51.100.54, udp]
- [67, alice, 192.0.2, 4, udp, 7000, b.test, '2001:db8:5::54', tcp]
- [68, app, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::54', udp]
- [69, alice, 10.77.0, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [70, app, 10.77.0, 6, tcp, 7000, '', 'fd00:1::2', udp]
- [71, phone, 10.77.0, 4, tcp, 7000, c.example, 192.168.1.2, udp]
- [72, app, 192.0.2, 6, tcp, 7000, a.test, 192.168.1.2, udp]
- [73, app, 203.0.113, 6, udp, 8080, '', 'fd00:1::2', udp]
- [74, app, 203.0.113, 4, udp, 7000, '', 198.51.100.54, udp]
- [75, alice, 10.77.0, 4, udp, 443, a.test, 'fd00:1::2', tcp]
- [76, bob, 203.0.113, 6, udp, 7000, a.test, '2001:db8:5::54', tcp]
- [77, app, 192.0.2, 6, tcp, 8080, a.test, 'fd00:1::2', udp]
- [78, alice, 10.77.0, 4, tcp, 443, '', 'fd00:1::2', udp]
- [79, alice, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::54', tcp]
- [80, alice, 203.0.113, 4, tcp, 443, www.a.test, '2001:db8:5::53', tcp]
- [81, bob, 192.0.2, 6, tcp, 7000, a.test, 198.51.100.54, tcp]
- [82, app, 203.0.113, 4, udp, 8080, a.test, '2001:db8:5::53', udp]
- [83, app, 203.0.113, 4, udp, 8080, b.test, 198.51.100.54, tcp]
- [84, app, 10.77.0, 6, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [85, app, 10.77.0, 4, udp, 443, b.test, '2001:db8:5::54', udp]
- [86, job, 203.0.113, 6, udp, 8080, '', 192.168.1.2, tcp]
- [87, app, 192.0.2, 4, tcp, 7000, c.example, 198.51.100.53, udp]
- [88, app, 10.77.0, 6, tcp, 7000, b.test, 198.51.100.54, tcp]
- [89, alice, 192.0.2, 6, tcp, 443, c.example, '2001:db8:5::54', udp]
- [90, alice, 192.0.2, 6, udp, 8080, a.test, 198.51.100.54, udp]
- [91, daemon, 10.77.0, 6, tcp, 443, c.example, 198.51.100.54, udp]
- [92, alice, 10.77.0, 6, udp, 7000, c.example, 198.51.100.53, udp]
- [93, app, 203.0.113, 6, tcp, 8080, '', 198.51.100.54, udp]
- [94, alice, 192.0.2, 6, tcp, 7000, c.example, 192.168.1.2, tcp]
- [95, app, 203.0.113, 4, tcp, 443, www.a.test, '2001:db8:5::53', tcp]
- [96, job, 192.0.2, 6, tcp, 443, c.example, 198.51.100.54, udp]
- [97, alice, 10.77.0, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [98, app, 203.0.113, 4, tcp, 7000, www.a.test, 198.51.100.53, udp]
- [99, alice, 203.0.113, 6, udp, 7000, c.example, 198.51.100.53, udp]
- [100, app, 203.0.113, 4, udp, 443, www.a.test, 'fd00:1::2', udp]
- [101, guest, 192.0.2, 6, udp, 443, '', 192.168.1.2, udp]
- [102, app, 192.0.2, 6, tcp, 7000, '', 198.51.100.53, udp]
- [103, alice, 203.0.113, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [104, app, 10.77.0, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [105, app, 192.0.2, 4, udp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [106, daemon, 192.0.2, 4, tcp, 8080, '', 192.168.1.2, tcp]
- [107, alice, 203.0.113, 4, tcp, 443, a.test, 'fd00:1::2', udp]
- [108, alice, 192.0.2, 6, udp, 8080, a.test, 198.51.100.54, udp]
- [109, app, 192.0.2, 6, tcp, 8080, '', 'fd00:1::2', udp]
- [110, app, 203.0.113, 6, udp, 8080, '', 198.51.100.54, tcp]
- [111, job, 10.77.0, 4, tcp, 7000, www.a.test, 'fd00:1::2', udp]
- [112, app, 10.77.0, 4, udp, 443, b.test, '2001:db8:5::54', tcp]
- [113, app, 203.0.113, 4, tcp, 443, a.test, '2001:db8:5::53', udp]
- [114, app, 203.0.113, 6, udp, 7000, c.example, 192.168.1.2, udp]
- [115, alice, 203.0.113, 6, tcp, 7000, b.test, 192.168.1.2, tcp]
- [116, phone, 192.0.2, 4, tcp, 8080, b.test, 198.51.100.53, udp]
- [117, app, 203.0.113, 6, udp, 443, '', '2001:db8:5::54', udp]
- [118, alice, 10.77.0, 6, udp, 443, www.a.test, 'fd00:1::2', udp]
- [119, alice, 10.77.0, 6, tcp, 7000, b.test, 'fd00:1::2', udp]
- [120, app, 192.0.2, 6, udp, 8080, b.test, 192.168.1.2, udp]
- [121, bob, 192.0.2, 4, udp, 8080, www.a.test, 198.51.100.54, tcp]
- [122, alice, 192.0.2, 6, tcp, 7000, c.example, '2001:db8:5::54', udp]
- [123, app, 203.0.113, 4, udp, 8080, '', 198.51.100.54, udp]
- [124, alice, 10.77.0, 6, udp, 443, www.a.test, '2001:db8:5::53', udp]
- [125, app, 203.0.113, 4, udp, 8080, a.test, 192.168.1.2, udp]
- [126, bob, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, tcp]
- [127, alice, 192.0.2, 4, udp, 8080, a.test, 'fd00:1::2', tcp]
- [128, alice, 203.0.113, 4, tcp, 7000, a.test, '2001:db8:5::53', tcp]
- [129, alice, 10.77.0, 6, tcp, 443, c.example, 192.168.1.2, udp]
- [130, alice, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.53, udp]
- [131, alice, 192.0.2, 6, tcp, 8080, www.a.test, 198.51.100.53, tcp]
- [132, alice, 192.0.2, 4, udp, 8080, '', 192.168.1.2, udp]
- [133, alice, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::54', udp]
- [134, alice, 192.0.2, 6, tcp, 443, '', 198.51.100.53, udp]
- [135, alice, 10.77.0, 6, udp, 443, a.test, 'fd00:1::2', udp]
- [136, job, 203.0.113, 4, tcp, 443, '', 198.51.100.54, udp]
- [137, alice, 10.77.0, 4, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [138, alice, 10.77.0, 4, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [139, app, 10.77.0, 6, tcp, 8080, www.a.test, '2001:db8:5::53', udp]
- [140, app, 192.0.2, 4, tcp, 443, '', '2001:db8:5::53', udp]
- [141, phone, 203.0.113, 4, udp, 7000, '', 192.168.1.2, udp]
- [142, alice, 192.0.2, 4, tcp, 8080, a.test, '2001:db8:5::54', udp]
- [143, app, 10.77.0, 6, tcp, 8080, c.example, 'fd00:1::2', tcp]
- [144, app, 203.0.113, 6, udp, 443, www.a.test, 198.51.100.54, udp]
- [145, alice, 203.0.113, 4, udp, 8080, a.test, 192.168.1.2, udp]
- [146, tv, 10.77.0, 4, udp, 7000, '', 198.51.100.53, udp]
- [147, alice, 10.77.0, 4, udp, 7000, c.example, 198.51.100.53, tcp]
- [148, alice, 203.0.113, 4, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [149, app, 10.77.0, 6, udp, 443, a.test, 198.51.100.54, udp]
- [150, app, 203.0.113, 6, udp, 8080, c.example, 192.168.1.2, tcp]
- [151, guest, 10.77.0, 6, tcp, 443, a.test, 198.51.100.54, tcp]
- [152, alice, 192.0.2, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [153, alice, 192.0.2, 4, udp, 8080, c.example, 192.168.1.2, udp]
- [154, app, 192.0.2, 6, udp, 443, www.a.test, 192.168.1.2, udp]
- [155, alice, 10.77.0, 4, tcp, 7000, '', 198.51.100.54, udp]
- [156, app, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', tcp]
- [157, app, 192.0.2, 4, tcp, 443, b.test, 192.168.1.2, udp]
- [158, app, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::54', tcp]
- [159, app, 203.0.113, 4, udp, 7000, '', 198.51.100.53, udp]
- [160, app, 203.0.113, 4, udp, 8080, '', 198.51.100.54, tcp]
applied: never
sandbox: null
