# A name that is rejected on port 53, after a rule for a VPN.
backend: nftables
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  proxy: {originalSource: true, originalPort: true}
  upstreams:
    web: {url: 'http://198.51.100.8:3128'}
    socks: {url: 'socks5://198.51.100.7:1080', user: bob, passwordFile: password}
  names: {ipv4: 198.19.0.0/16, resolver: 198.51.100.54, addresses: real}
  rules:
  - from:
      users: [4003]
      cgroups: [meshnet-law.slice]
    to:
      cidrs: [any, host]
      ports: [443, 7000-8080]
      interfaces: [wg+]
    action: direct
  - from:
      cgroups: [meshnet-law.slice/job]
    to:
      domains: ['*.test']
      ports: [53, 443]
    action: reject
  - from:
      users: [4003]
    to:
      files: [site2.txt]
    action: direct
  - from:
      users: [4003]
    to:
      domains: ['*.b.test']
      ports: [8080]
    action: direct
  - from:
      cidrs: [192.168.2.0/24, 'fd00:2::/64']
    to:
      cidrs: [10.77.0.0/24, 'fd77::/64', 198.51.100.54, '2001:db8:5::54']
    action: reject
  - from:
      interfaces: [gue+]
    to:
      files: [site2.txt]
      ports: [443, 8080]
    action: proxy
    via: web
  - from:
      cidrs: [192.168.2.1, 'fd00:2::1']
      interfaces: [gue+]
    action: proxy
    via: socks
surroundings:
  routing:
  - {sender: guest, key: iif, site: null, is_strict: true}
  firewall:
  - label: wall0
    tool: nft
    sender: alice
    key: gid
    verdict: policy
    families: [4, 6]
    site: 10.77.0
    service: null
    exit: ''
  - label: wall1
    tool: nft
    sender: job
    key: gid
    verdict: policy
    families: [4]
    site: null
    service: [tcp, 8080]
    exit: ''
  - label: wall2
    tool: iptables-nft
    sender: alice
    key: gid
    verdict: drop
    families: [4, 6]
    site: null
    service: [udp, 7000]
    exit: ''
  is_vpn_up: true
  neighbour:
    name: none
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-nft
attempts:
- [1, job, 203.0.113, 4, udp, 443, c.example, '2001:db8:5::54', udp]
- [2, alice, 10.77.0, 4, udp, 8080, www.a.test, 198.51.100.53, tcp]
- [3, job, 192.0.2, 6, udp, 8080, c.example, '2001:db8:5::54', udp]
- [4, job, 10.77.0, 6, udp, 7000, '', 198.51.100.54, udp]
- [5, job, 10.77.0, 6, udp, 8080, b.test, 192.168.1.2, udp]
- [6, tv, 192.0.2, 4, udp, 7000, '', '2001:db8:5::53', udp]
- [7, job, 203.0.113, 4, tcp, 8080, c.example, '2001:db8:5::54', tcp]
- [8, alice, 192.0.2, 6, udp, 8080, c.example, 198.51.100.54, udp]
- [9, guest, 203.0.113, 4, udp, 8080, www.a.test, 'fd00:1::2', tcp]
- [10, guest, 203.0.113, 6, tcp, 7000, '', 192.168.1.2, udp]
- [11, alice, 192.0.2, 4, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [12, job, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.54, tcp]
- [13, alice, 203.0.113, 4, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [14, guest, 192.0.2, 4, tcp, 7000, www.a.test, 192.168.1.2, udp]
- [15, job, 192.0.2, 4, udp, 443, b.test, 198.51.100.54, udp]
- [16, guest, 10.77.0, 6, udp, 7000, c.example, '2001:db8:5::54', tcp]
- [17, job, 10.77.0, 6, udp, 8080, a.test, 198.51.100.53, tcp]
- [18, job, 10.77.0, 6, udp, 7000, '', 192.168.1.2, udp]
- [19, guest, 203.0.113, 4, tcp, 8080, b.test, 198.51.100.54, udp]
- [20, alice, 203.0.113, 6, udp, 8080, b.test, 192.168.1.2, udp]
- [21, alice, 10.77.0, 6, udp, 443, '', 198.51.100.54, udp]
- [22, job, 192.0.2, 6, udp, 7000, a.test, 198.51.100.54, tcp]
- [23, guest, 192.0.2, 4, tcp, 443, b.test, 192.168.1.2, udp]
- [24, guest, 10.77.0, 6, tcp, 8080, '', 192.168.1.2, udp]
- [25, job, 10.77.0, 4, udp, 7000, c.example, '2001:db8:5::54', udp]
- [26, guest, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', udp]
- [27, job, 203.0.113, 6, udp, 8080, '', 192.168.1.2, tcp]
- [28, job, 10.77.0, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [29, guest, 192.0.2, 4, tcp, 7000, b.test, 192.168.1.2, udp]
- [30, job, 203.0.113, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [31, tv, 203.0.113, 6, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [32, job, 10.77.0, 6, tcp, 8080, a.test, 'fd00:1::2', tcp]
- [33, guest, 203.0.113, 4, tcp, 443, www.a.test, 198.51.100.54, udp]
- [34, guest, 10.77.0, 4, udp, 8080, '', '2001:db8:5::53', udp]
- [35, guest, 203.0.113, 4, udp, 8080, c.example, '2001:db8:5::54', tcp]
- [36, alice, 203.0.113, 6, udp, 8080, c.example, 'fd00:1::2', tcp]
- [37, alice, 192.0.2, 6, tcp, 8080, a.test, '2001:db8:5::54', udp]
- [38, alice, 192.0.2, 4, tcp, 443, c.example, '2001:db8:5::53', tcp]
- [39, guest, 203.0.113, 6, udp, 443, '', 'fd00:1::2', tcp]
- [40, guest, 203.0.113, 6, udp, 443, '', '2001:db8:5::53', udp]
- [41, app, 203.0.113, 6, udp, 7000, www.a.test, 192.168.1.2, tcp]
- [42, alice, 192.0.2, 6, udp, 8080, '', 198.51.100.53, udp]
- [43, job, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [44, alice, 203.0.113, 4, udp, 443, '', 192.168.1.2, udp]
- [45, job, 10.77.0, 6, udp, 443, '', '2001:db8:5::54', udp]
- [46, app, 10.77.0, 6, tcp, 7000, '', 198.51.100.54, udp]
- [47, guest, 192.0.2, 4, udp, 8080, '', 'fd00:1::2', tcp]
- [48, alice, 203.0.113, 4, udp, 7000, '', 198.51.100.54, udp]
- [49, alice, 203.0.113, 4, udp, 7000, '', 198.51.100.53, udp]
- [50, guest, 203.0.113, 4, udp, 7000, a.test, 198.51.100.54, tcp]
- [51, phone, 192.0.2, 4, tcp, 443, '', 198.51.100.53, tcp]
- [52, alice, 192.0.2, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [53, guest, 10.77.0, 4, tcp, 8080, '', 198.51.100.54, udp]
- [54, alice, 10.77.0, 6, tcp, 7000, a.test, '2001:db8:5::53', tcp]
- [55, alice, 203.0.113, 4, tcp, 443, www.a.test, 'fd00:1::2', udp]
- [56, app, 10.77.0, 4, udp, 8080, b.test, 'fd00:1::2', tcp]
- [57, guest, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [58, alice, 203.0.113, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [59, job, 10.77.0, 6, udp, 7000, www.a.test, '2001:db8:5::53', udp]
- [60, job, 192.0.2, 6, udp, 443, c.example, 198.51.100.54, udp]
- [61, app, 192.0.2, 4, udp, 8080, www.a.test, '2001:db8:5::54', udp]
- [62, alice, 203.0.113, 4, tcp, 443, www.a.test, 198.51.100.54, udp]
- [63, guest, 10.77.0, 4, tcp, 8080, c.example, 198.51.100.53, tcp]
- [64, job, 192.0.2, 6, tcp, 443, a.test, 192.168.1.2, udp]
- [65, guest, 192.0.2, 4, udp, 8080, a.test, 'fd00:1::2', udp]
- [66, bob, 10.77.0, 4, tcp, 443, c.example, 192.168.1.2, udp]
- [67, job, 192.0.2, 6, udp, 8080, '', 198.51.100.53, udp]
- [68, alice, 10.77.0, 6, udp, 7000, c.example, 192.168.1.2, tcp]
- [69, job, 192.0.2, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [70, job, 203.0.113, 6, udp, 443, a.test, 198.51.100.54, tcp]
- [71, guest, 203.0.113, 6, udp, 443, '', 198.51.100.54, tcp]
- [72, alice, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', tcp]
- [73, alice, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', udp]
- [74, alice, 10.77.0, 4, tcp, 443, b.test, '2001:db8:5::54', tcp]
- [75, alice, 10.77.0, 6, udp, 443, a.test, 198.51.100.53, tcp]
- [76, job, 192.0.2, 4, udp, 7000, '', '2001:db8:5::53', udp]
- [77, job, 10.77.0, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [78, alice, 203.0.113, 4, tcp, 7000, a.test, 'fd00:1::2', tcp]
- [79, job, 10.77.0, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [80, job, 192.0.2, 4, udp, 443, '', '2001:db8:5::53', tcp]
- [81, alice, 10.77.0, 6, tcp, 7000, www.a.test, 192.168.1.2, udp]
- [82, alice, 192.0.2, 4, udp, 7000, '', 192.168.1.2, udp]
- [83, guest, 10.77.0, 6, udp, 443, c.example, '2001:db8:5::54', udp]
- [84, guest, 10.77.0, 6, udp, 8080, c.example, '2001:db8:5::54', udp]
- [85, guest, 192.0.2, 6, udp, 8080, www.a.test, 192.168.1.2, udp]
- [86, job, 192.0.2, 4, tcp, 443, a.test, 198.51.100.54, udp]
- [87, alice, 192.0.2, 6, udp, 443, www.a.test, '2001:db8:5::54', tcp]
- [88, job, 10.77.0, 4, udp, 7000, b.test, 192.168.1.2, udp]
- [89, alice, 203.0.113, 6, udp, 443, a.test, '2001:db8:5::53', tcp]
- [90, guest, 203.0.113, 6, udp, 443, '', '2001:db8:5::54', udp]
- [91, bob, 192.0.2, 4, udp, 443, c.example, '2001:db8:5::53', udp]
- [92, alice, 10.77.0, 4, udp, 443, '', 198.51.100.54, tcp]
- [93, alice, 192.0.2, 4, tcp, 7000, '', 198.51.100.53, udp]
- [94, alice, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [95, job, 10.77.0, 4, tcp, 443, c.example, 'fd00:1::2', tcp]
- [96, bob, 192.0.2, 6, udp, 8080, a.test, 198.51.100.54, tcp]
- [97, alice, 203.0.113, 6, tcp, 7000, '', 192.168.1.2, udp]
- [98, alice, 10.77.0, 4, tcp, 8080, b.test, 'fd00:1::2', udp]
- [99, job, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', udp]
- [100, job, 203.0.113, 6, udp, 7000, c.example, 198.51.100.53, udp]
- [101, phone, 203.0.113, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [102, job, 10.77.0, 4, udp, 443, a.test, '2001:db8:5::54', tcp]
- [103, guest, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, udp]
- [104, alice, 192.0.2, 6, tcp, 443, '', '2001:db8:5::54', udp]
- [105, alice, 10.77.0, 4, tcp, 443, b.test, 198.51.100.53, udp]
- [106, guest, 203.0.113, 4, udp, 8080, a.test, 'fd00:1::2', udp]
- [107, guest, 192.0.2, 4, tcp, 8080, www.a.test, 198.51.100.54, udp]
- [108, job, 203.0.113, 6, tcp, 443, '', 198.51.100.53, udp]
- [109, guest, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [110, guest, 192.0.2, 6, udp, 8080, '', '2001:db8:5::54', tcp]
- [111, app, 192.0.2, 6, udp, 7000, a.test, 'fd00:1::2', udp]
- [112, alice, 10.77.0, 6, tcp, 443, '', 192.168.1.2, udp]
- [113, alice, 192.0.2, 4, udp, 7000, '', 'fd00:1::2', tcp]
- [114, guest, 10.77.0, 6, udp, 443, '', 198.51.100.54, udp]
- [115, job, 192.0.2, 6, udp, 443, '', 198.51.100.53, udp]
- [116, alice, 10.77.0, 6, udp, 443, '', 192.168.1.2, tcp]
- [117, guest, 10.77.0, 4, tcp, 7000, a.test, 'fd00:1::2', tcp]
- [118, alice, 203.0.113, 4, udp, 7000, c.example, '2001:db8:5::54', tcp]
- [119, alice, 203.0.113, 4, udp, 8080, c.example, '2001:db8:5::54', tcp]
- [120, alice, 203.0.113, 4, tcp, 8080, '', 192.168.1.2, tcp]
- [121, guest, 203.0.113, 4, udp, 8080, b.test, 198.51.100.53, tcp]
- [122, job, 192.0.2, 4, tcp, 8080, '', 192.168.1.2, udp]
- [123, job, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.53, udp]
- [124, guest, 192.0.2, 6, udp, 8080, a.test, '2001:db8:5::54', tcp]
- [125, job, 10.77.0, 6, tcp, 443, www.a.test, 'fd00:1::2', udp]
- [126, app, 10.77.0, 4, udp, 443, '', 198.51.100.54, udp]
- [127, guest, 10.77.0, 6, udp, 443, a.test, 'fd00:1::2', tcp]
- [128, guest, 192.0.2, 6, udp, 8080, '', '2001:db8:5::54', udp]
- [129, guest, 192.0.2, 6, tcp, 443, c.example, 192.168.1.2, udp]
- [130, alice, 10.77.0, 4, tcp, 8080, '', '2001:db8:5::54', udp]
- [131, job, 192.0.2, 6, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [132, alice, 203.0.113, 6, tcp, 443, a.test, 192.168.1.2, udp]
- [133, job, 10.77.0, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [134, job, 10.77.0, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [135, alice, 10.77.0, 4, udp, 443, '', 192.168.1.2, udp]
- [136, phone, 10.77.0, 4, tcp, 8080, b.test, 'fd00:1::2', tcp]
- [137, guest, 203.0.113, 4, udp, 443, www.a.test, 198.51.100.54, tcp]
- [138, alice, 192.0.2, 6, tcp, 443, www.a.test, 198.51.100.54, udp]
- [139, guest, 10.77.0, 6, udp, 443, www.a.test, 198.51.100.54, udp]
- [140, job, 10.77.0, 4, tcp, 7000, '', 198.51.100.54, tcp]
- [141, phone, 203.0.113, 4, tcp, 7000, '', 198.51.100.54, tcp]
- [142, guest, 203.0.113, 6, udp, 443, b.test, 192.168.1.2, udp]
- [143, job, 10.77.0, 4, tcp, 443, a.test, 198.51.100.53, tcp]
- [144, guest, 10.77.0, 4, udp, 443, b.test, 'fd00:1::2', tcp]
- [145, job, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', tcp]
- [146, app, 10.77.0, 4, udp, 443, '', '2001:db8:5::54', udp]
- [147, alice, 192.0.2, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [148, guest, 192.0.2, 4, tcp, 443, '', 198.51.100.54, udp]
- [149, guest, 192.0.2, 6, udp, 7000, www.a.test, 'fd00:1::2', udp]
- [150, alice, 192.0.2, 6, udp, 443, b.test, 198.51.100.53, tcp]
- [151, guest, 10.77.0, 6, tcp, 8080, a.test, 192.168.1.2, udp]
- [152, guest, 203.0.113, 6, udp, 7000, www.a.test, 198.51.100.54, udp]
- [153, alice, 192.0.2, 6, udp, 8080, www.a.test, 192.168.1.2, tcp]
- [154, alice, 203.0.113, 4, udp, 7000, b.test, 192.168.1.2, tcp]
- [155, guest, 192.0.2, 6, udp, 7000, c.example, 198.51.100.54, udp]
- [156, daemon, 10.77.0, 6, tcp, 7000, c.example, 'fd00:1::2', udp]
- [157, alice, 10.77.0, 6, udp, 443, b.test, '2001:db8:5::53', udp]
- [158, job, 203.0.113, 4, tcp, 8080, www.a.test, '2001:db8:5::54', udp]
- [159, alice, 192.0.2, 6, udp, 443, a.test, '2001:db8:5::53', udp]
- [160, alice, 10.77.0, 6, udp, 443, www.a.test, 'fd00:1::2', tcp]
applied: before
sandbox: null
