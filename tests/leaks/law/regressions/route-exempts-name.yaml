# A route that exempts the address of a name.
backend: nftables
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  upstreams:
    socks: {url: 'socks5://198.51.100.7:1080'}
    web: {url: 'http://198.51.100.8:3128', user: bob, passwordFile: password}
  rules:
  - from:
      groups: [4101]
    to:
      domainFiles: [below-a.test.txt]
      ports: [443, 8080]
    action: proxy
    via: socks
  - from:
      groups: [4101]
      users: [4001]
    to:
      files: [site2.txt]
      domainFiles:
      - {path: some-a.test.txt, subdomains: false}
      interfaces: [wan0]
    action: direct
  - from:
      users: [4001-4004]
      groups: [4101]
    to:
      cidrs: [private]
    action: proxy
    via: web
  - from:
      groups: [4101]
      users: [4001]
    to:
      files: [site1.txt]
      cidrs: ['::/0']
      interfaces: [wg0]
    action: direct
    transport: udp
  - from:
      groups: [4104]
      users: [4004]
    action: direct
    to:
      interfaces: [wg0]
  - from:
      groups: [4104]
      users: [4004]
    action: reject
surroundings:
  routing:
  - {sender: alice, key: uidrange, site: null, is_strict: false}
  firewall:
  - label: wall0
    tool: iptables-nft
    sender: alice
    key: gid
    verdict: drop
    families: [4]
    site: null
    service: null
    exit: wan0
  - label: wall1
    tool: iptables-nft
    sender: alice
    key: uid
    verdict: reject
    families: [4, 6]
    site: 203.0.113
    service: null
    exit: ''
  is_vpn_up: true
  neighbour:
    name: none
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-nft
attempts:
- [1, phone, 203.0.113, 4, udp, 8080, '', '2001:db8:5::53', tcp]
- [2, alice, 10.77.0, 6, tcp, 443, c.example, '2001:db8:5::53', udp]
- [3, alice, 192.0.2, 4, udp, 7000, b.test, 198.51.100.54, udp]
- [4, daemon, 203.0.113, 4, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [5, alice, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [6, tv, 203.0.113, 4, tcp, 443, c.example, '2001:db8:5::53', tcp]
- [7, daemon, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::53', tcp]
- [8, daemon, 203.0.113, 4, tcp, 443, www.a.test, 'fd00:1::2', udp]
- [9, daemon, 10.77.0, 6, tcp, 8080, b.test, 198.51.100.53, tcp]
- [10, alice, 203.0.113, 4, tcp, 443, b.test, '2001:db8:5::54', tcp]
- [11, alice, 192.0.2, 6, tcp, 443, a.test, 'fd00:1::2', udp]
- [12, alice, 10.77.0, 4, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
- [13, alice, 10.77.0, 4, tcp, 443, c.example, '2001:db8:5::53', tcp]
- [14, daemon, 192.0.2, 4, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [15, daemon, 192.0.2, 6, udp, 7000, www.a.test, 'fd00:1::2', udp]
- [16, job, 192.0.2, 6, udp, 8080, c.example, 198.51.100.53, tcp]
- [17, alice, 10.77.0, 6, tcp, 8080, '', 198.51.100.53, udp]
- [18, alice, 10.77.0, 4, tcp, 7000, b.test, 'fd00:1::2', udp]
- [19, daemon, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::53', udp]
- [20, daemon, 10.77.0, 4, tcp, 7000, '', 'fd00:1::2', tcp]
- [21, guest, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [22, daemon, 10.77.0, 4, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [23, alice, 192.0.2, 4, tcp, 443, a.test, 'fd00:1::2', tcp]
- [24, daemon, 203.0.113, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [25, daemon, 10.77.0, 6, tcp, 443, a.test, 192.168.1.2, tcp]
- [26, phone, 10.77.0, 4, udp, 443, a.test, 192.168.1.2, udp]
- [27, daemon, 10.77.0, 4, udp, 7000, www.a.test, 192.168.1.2, udp]
- [28, alice, 10.77.0, 6, tcp, 8080, b.test, '2001:db8:5::53', udp]
- [29, alice, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', tcp]
- [30, alice, 10.77.0, 6, tcp, 7000, c.example, '2001:db8:5::53', udp]
- [31, tv, 10.77.0, 6, udp, 7000, b.test, 'fd00:1::2', tcp]
- [32, daemon, 203.0.113, 6, tcp, 443, '', 198.51.100.53, tcp]
- [33, daemon, 192.0.2, 4, udp, 8080, '', 'fd00:1::2', tcp]
- [34, alice, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, tcp]
- [35, daemon, 192.0.2, 4, udp, 443, '', '2001:db8:5::53', udp]
- [36, bob, 10.77.0, 4, udp, 443, '', 'fd00:1::2', tcp]
- [37, daemon, 192.0.2, 4, udp, 7000, a.test, '2001:db8:5::54', udp]
- [38, daemon, 203.0.113, 6, udp, 7000, www.a.test, '2001:db8:5::54', tcp]
- [39, alice, 10.77.0, 6, tcp, 7000, '', 'fd00:1::2', udp]
- [40, alice, 10.77.0, 4, tcp, 8080, c.example, 198.51.100.53, tcp]
- [41, tv, 203.0.113, 6, tcp, 443, b.test, 198.51.100.53, udp]
- [42, daemon, 10.77.0, 4, tcp, 8080, www.a.test, 198.51.100.54, udp]
- [43, daemon, 192.0.2, 4, tcp, 443, c.example, '2001:db8:5::53', udp]
- [44, daemon, 203.0.113, 4, udp, 7000, '', 'fd00:1::2', udp]
- [45, alice, 203.0.113, 6, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [46, job, 203.0.113, 4, tcp, 443, '', 192.168.1.2, udp]
- [47, alice, 10.77.0, 4, udp, 443, '', 'fd00:1::2', udp]
- [48, daemon, 203.0.113, 4, tcp, 7000, c.example, 192.168.1.2, udp]
- [49, daemon, 192.0.2, 4, udp, 7000, '', 198.51.100.53, tcp]
- [50, daemon, 10.77.0, 6, udp, 8080, a.test, 198.51.100.54, udp]
- [51, app, 192.0.2, 6, tcp, 443, c.example, '2001:db8:5::53', udp]
- [52, daemon, 192.0.2, 6, udp, 8080, a.test, '2001:db8:5::53', udp]
- [53, alice, 192.0.2, 4, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [54, alice, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.54, udp]
- [55, daemon, 192.0.2, 6, udp, 443, '', '2001:db8:5::53', udp]
- [56, app, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.53, udp]
- [57, alice, 192.0.2, 4, tcp, 443, '', 198.51.100.54, tcp]
- [58, alice, 203.0.113, 6, udp, 8080, '', 'fd00:1::2', tcp]
- [59, daemon, 203.0.113, 4, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [60, daemon, 10.77.0, 6, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [61, alice, 192.0.2, 6, udp, 7000, c.example, '2001:db8:5::54', udp]
- [62, alice, 192.0.2, 6, udp, 8080, a.test, 198.51.100.53, udp]
- [63, daemon, 10.77.0, 4, tcp, 443, b.test, 'fd00:1::2', tcp]
- [64, daemon, 192.0.2, 6, tcp, 7000, b.test, '2001:db8:5::54', udp]
- [65, alice, 192.0.2, 4, tcp, 8080, '', 192.168.1.2, udp]
- [66, bob, 203.0.113, 4, tcp, 7000, c.example, 198.51.100.53, udp]
- [67, alice, 192.0.2, 4, tcp, 8080, c.example, 198.51.100.53, udp]
- [68, daemon, 192.0.2, 4, tcp, 443, www.a.test, 'fd00:1::2', tcp]
- [69, alice, 10.77.0, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [70, alice, 10.77.0, 4, udp, 8080, c.example, '2001:db8:5::54', tcp]
- [71, alice, 203.0.113, 6, udp, 443, b.test, '2001:db8:5::54', udp]
- [72, daemon, 192.0.2, 6, udp, 443, '', 'fd00:1::2', tcp]
- [73, alice, 192.0.2, 6, tcp, 443, '', 'fd00:1::2', udp]
- [74, daemon, 203.0.113, 4, udp, 443, www.a.test, 198.51.100.53, tcp]
- [75, alice, 203.0.113, 4, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [76, phone, 10.77.0, 6, udp, 8080, '', 198.51.100.54, tcp]
- [77, daemon, 10.77.0, 4, udp, 8080, '', 'fd00:1::2', udp]
- [78, daemon, 192.0.2, 6, tcp, 7000, a.test, '2001:db8:5::53', tcp]
- [79, alice, 192.0.2, 6, udp, 8080, c.example, 'fd00:1::2', tcp]
- [80, daemon, 192.0.2, 4, tcp, 7000, a.test, 198.51.100.54, tcp]
- [81, guest, 192.0.2, 4, tcp, 8080, b.test, 'fd00:1::2', udp]
- [82, daemon, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.54, udp]
- [83, daemon, 192.0.2, 4, udp, 7000, '', 198.51.100.54, udp]
- [84, daemon, 203.0.113, 4, udp, 8080, b.test, 'fd00:1::2', udp]
- [85, alice, 192.0.2, 4, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [86, bob, 192.0.2, 4, udp, 7000, c.example, 198.51.100.53, tcp]
- [87, alice, 10.77.0, 4, udp, 7000, a.test, 'fd00:1::2', udp]
- [88, alice, 192.0.2, 4, udp, 443, '', '2001:db8:5::54', udp]
- [89, alice, 203.0.113, 6, udp, 8080, b.test, 198.51.100.54, udp]
- [90, alice, 10.77.0, 4, udp, 443, b.test, 198.51.100.53, udp]
- [91, guest, 10.77.0, 4, tcp, 8080, www.a.test, 192.168.1.2, udp]
- [92, alice, 10.77.0, 4, udp, 8080, b.test, 198.51.100.53, udp]
- [93, daemon, 10.77.0, 4, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [94, daemon, 203.0.113, 6, udp, 7000, a.test, 192.168.1.2, udp]
- [95, alice, 10.77.0, 4, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
- [96, guest, 192.0.2, 4, tcp, 7000, a.test, 192.168.1.2, udp]
- [97, daemon, 203.0.113, 6, tcp, 8080, b.test, '2001:db8:5::53', tcp]
- [98, alice, 192.0.2, 6, tcp, 443, c.example, 'fd00:1::2', udp]
- [99, daemon, 10.77.0, 4, udp, 7000, c.example, '2001:db8:5::53', udp]
- [100, alice, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [101, bob, 192.0.2, 4, tcp, 443, c.example, '2001:db8:5::54', tcp]
- [102, daemon, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::54', tcp]
- [103, daemon, 192.0.2, 6, udp, 443, www.a.test, 'fd00:1::2', udp]
- [104, alice, 203.0.113, 6, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [105, daemon, 203.0.113, 6, tcp, 7000, c.example, 198.51.100.53, udp]
- [106, daemon, 203.0.113, 6, udp, 8080, a.test, '2001:db8:5::53', tcp]
- [107, daemon, 192.0.2, 6, tcp, 7000, b.test, 198.51.100.54, udp]
- [108, daemon, 203.0.113, 6, udp, 443, a.test, 198.51.100.53, udp]
- [109, alice, 192.0.2, 4, udp, 8080, c.example, 198.51.100.54, udp]
- [110, alice, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.54, tcp]
- [111, tv, 10.77.0, 4, tcp, 7000, '', '2001:db8:5::53', tcp]
- [112, alice, 203.0.113, 6, tcp, 443, '', 192.168.1.2, udp]
- [113, daemon, 192.0.2, 4, tcp, 7000, '', 198.51.100.54, udp]
- [114, daemon, 10.77.0, 6, udp, 8080, b.test, 198.51.100.54, tcp]
- [115, alice, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::54', udp]
- [116, tv, 192.0.2, 6, tcp, 8080, '', 'fd00:1::2', udp]
- [117, alice, 203.0.113, 6, tcp, 8080, c.example, 198.51.100.54, udp]
- [118, alice, 10.77.0, 4, udp, 443, b.test, 192.168.1.2, udp]
- [119, alice, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', tcp]
- [120, daemon, 192.0.2, 6, udp, 443, a.test, 198.51.100.54, tcp]
- [121, phone, 192.0.2, 6, tcp, 8080, b.test, '2001:db8:5::54', tcp]
- [122, daemon, 10.77.0, 6, udp, 443, b.test, 'fd00:1::2', udp]
- [123, daemon, 192.0.2, 4, tcp, 443, c.example, '2001:db8:5::53', udp]
- [124, alice, 192.0.2, 4, udp, 7000, a.test, '2001:db8:5::54', udp]
- [125, daemon, 192.0.2, 4, udp, 443, a.test, 198.51.100.54, tcp]
- [126, job, 203.0.113, 4, udp, 8080, a.test, '2001:db8:5::53', udp]
- [127, daemon, 203.0.113, 6, udp, 7000, '', 'fd00:1::2', udp]
- [128, alice, 10.77.0, 6, tcp, 7000, b.test, 192.168.1.2, tcp]
- [129, alice, 192.0.2, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [130, daemon, 203.0.113, 6, udp, 8080, c.example, 198.51.100.54, tcp]
- [131, phone, 10.77.0, 4, udp, 7000, www.a.test, 192.168.1.2, udp]
- [132, daemon, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [133, daemon, 203.0.113, 4, udp, 8080, '', 198.51.100.54, udp]
- [134, daemon, 192.0.2, 4, tcp, 7000, '', 'fd00:1::2', udp]
- [135, daemon, 203.0.113, 4, udp, 443, '', 198.51.100.54, udp]
- [136, phone, 203.0.113, 4, udp, 8080, b.test, 'fd00:1::2', tcp]
- [137, alice, 203.0.113, 4, udp, 443, '', 198.51.100.54, udp]
- [138, daemon, 192.0.2, 4, udp, 443, '', 'fd00:1::2', tcp]
- [139, daemon, 10.77.0, 6, udp, 7000, '', '2001:db8:5::53', tcp]
- [140, alice, 10.77.0, 4, udp, 7000, b.test, 'fd00:1::2', udp]
- [141, alice, 10.77.0, 6, udp, 8080, a.test, 192.168.1.2, tcp]
- [142, alice, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::53', udp]
- [143, alice, 192.0.2, 6, udp, 8080, b.test, 192.168.1.2, tcp]
- [144, alice, 10.77.0, 4, tcp, 7000, b.test, 'fd00:1::2', tcp]
- [145, daemon, 203.0.113, 6, tcp, 443, www.a.test, 198.51.100.53, udp]
- [146, job, 203.0.113, 6, udp, 443, '', 'fd00:1::2', udp]
- [147, daemon, 10.77.0, 6, udp, 443, c.example, 192.168.1.2, tcp]
- [148, daemon, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [149, daemon, 192.0.2, 4, udp, 7000, www.a.test, 198.51.100.53, udp]
- [150, alice, 192.0.2, 6, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [151, daemon, 10.77.0, 4, udp, 8080, b.test, '2001:db8:5::53', udp]
- [152, daemon, 203.0.113, 6, tcp, 8080, a.test, 198.51.100.54, udp]
- [153, daemon, 192.0.2, 6, tcp, 8080, www.a.test, 192.168.1.2, udp]
- [154, daemon, 203.0.113, 4, udp, 8080, a.test, 'fd00:1::2', tcp]
- [155, daemon, 10.77.0, 4, tcp, 443, c.example, '2001:db8:5::53', udp]
- [156, guest, 10.77.0, 6, udp, 7000, www.a.test, '2001:db8:5::54', udp]
- [157, alice, 10.77.0, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [158, daemon, 203.0.113, 6, tcp, 8080, '', 198.51.100.54, udp]
- [159, alice, 203.0.113, 6, tcp, 7000, c.example, 192.168.1.2, udp]
- [160, daemon, 10.77.0, 4, udp, 443, '', 'fd00:1::2', tcp]
applied: never
sandbox: null
