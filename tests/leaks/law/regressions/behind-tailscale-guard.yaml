# A passed rule behind Tailscale's rule against spoofing.
backend: iptables-nft
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  upstreams:
    socks: {url: 'socks5://198.51.100.7:1080'}
  routing: {returnPath: true}
  rules:
  - from:
      users: [4004]
    to:
      files: [site0.txt]
      cidrs: [10.77.0.0/24]
      ports: [443]
    action: proxy
    via: socks
  - from:
      users: [4004]
    to:
      cidrs: [10.77.0.0/24]
    action: proxy
    transport: tcp
  - from:
      groups: [4104]
    to:
      domainFiles: [some-www.a.test.txt]
    action: direct
    transport: tcp
- apiVersion: meshnet/v1
  kind: Host
  name: s1
  names: {resolver: 198.51.100.54}
  rules:
  - from:
      groups: [4104]
    to:
      cidrs: [203.0.113.0/24, '2001:db8:a::/64']
      ports: [53, 8080]
    action: reject
    transport: udp
surroundings:
  routing: []
  firewall:
  - label: wall0
    tool: nft
    sender: daemon
    key: uid
    verdict: reject
    families: [4, 6]
    site: 192.0.2
    service: [udp, 443]
    exit: ''
  - label: wall1
    tool: iptables-nft
    sender: daemon
    key: gid
    verdict: reject
    families: [4]
    site: 10.77.0
    service: null
    exit: wan0
  - label: wall2
    tool: iptables-nft
    sender: daemon
    key: gid
    verdict: reject
    families: [6]
    site: null
    service: null
    exit: wan0
  is_vpn_up: true
  neighbour:
    name: tailscale-nftables
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-nft
attempts:
- [1, guest, 10.77.0, 6, udp, 8080, c.example, 'fd00:1::2', udp]
- [2, daemon, 192.0.2, 4, udp, 8080, '', '2001:db8:5::54', udp]
- [3, daemon, 203.0.113, 4, tcp, 8080, c.example, 'fd00:1::2', udp]
- [4, daemon, 10.77.0, 6, udp, 7000, b.test, '2001:db8:5::53', udp]
- [5, daemon, 192.0.2, 6, udp, 7000, a.test, 'fd00:1::2', udp]
- [6, bob, 10.77.0, 6, udp, 7000, a.test, 'fd00:1::2', tcp]
- [7, daemon, 192.0.2, 6, udp, 8080, c.example, 198.51.100.53, tcp]
- [8, daemon, 203.0.113, 4, udp, 7000, '', 198.51.100.53, udp]
- [9, daemon, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [10, daemon, 203.0.113, 4, tcp, 443, '', 192.168.1.2, udp]
- [11, guest, 203.0.113, 4, tcp, 7000, '', 198.51.100.53, tcp]
- [12, daemon, 10.77.0, 6, udp, 443, '', '2001:db8:5::54', tcp]
- [13, daemon, 192.0.2, 6, udp, 7000, '', 192.168.1.2, udp]
- [14, daemon, 10.77.0, 4, tcp, 7000, b.test, 198.51.100.53, udp]
- [15, daemon, 203.0.113, 4, udp, 7000, '', 198.51.100.53, udp]
- [16, phone, 203.0.113, 6, tcp, 443, '', 'fd00:1::2', tcp]
- [17, daemon, 203.0.113, 4, udp, 8080, b.test, '2001:db8:5::54', tcp]
- [18, daemon, 10.77.0, 6, udp, 7000, c.example, 'fd00:1::2', udp]
- [19, daemon, 10.77.0, 6, udp, 7000, '', 'fd00:1::2', tcp]
- [20, daemon, 192.0.2, 6, udp, 443, '', 198.51.100.53, udp]
- [21, alice, 192.0.2, 4, udp, 7000, www.a.test, 198.51.100.53, tcp]
- [22, daemon, 203.0.113, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [23, daemon, 10.77.0, 4, udp, 8080, www.a.test, 'fd00:1::2', tcp]
- [24, daemon, 192.0.2, 6, udp, 443, www.a.test, '2001:db8:5::53', udp]
- [25, daemon, 10.77.0, 6, tcp, 7000, www.a.test, 192.168.1.2, udp]
- [26, bob, 203.0.113, 6, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [27, daemon, 203.0.113, 4, udp, 443, '', 192.168.1.2, udp]
- [28, daemon, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', tcp]
- [29, daemon, 203.0.113, 6, tcp, 443, '', 198.51.100.54, tcp]
- [30, daemon, 10.77.0, 6, udp, 443, c.example, 198.51.100.54, udp]
- [31, job, 10.77.0, 4, tcp, 7000, '', 192.168.1.2, tcp]
- [32, daemon, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.53, udp]
- [33, daemon, 192.0.2, 4, udp, 8080, '', 'fd00:1::2', udp]
- [34, daemon, 203.0.113, 4, tcp, 443, a.test, 'fd00:1::2', tcp]
- [35, daemon, 192.0.2, 6, udp, 7000, c.example, 198.51.100.54, tcp]
- [36, app, 10.77.0, 4, tcp, 443, c.example, 198.51.100.54, tcp]
- [37, daemon, 10.77.0, 6, tcp, 443, b.test, 'fd00:1::2', udp]
- [38, daemon, 203.0.113, 4, udp, 7000, www.a.test, '2001:db8:5::53', tcp]
- [39, daemon, 203.0.113, 4, tcp, 8080, a.test, 198.51.100.54, udp]
- [40, daemon, 192.0.2, 6, udp, 8080, a.test, 'fd00:1::2', udp]
- [41, guest, 10.77.0, 4, udp, 8080, c.example, 'fd00:1::2', udp]
- [42, daemon, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.53, udp]
- [43, daemon, 203.0.113, 6, udp, 8080, c.example, 198.51.100.54, udp]
- [44, daemon, 10.77.0, 6, tcp, 7000, c.example, '2001:db8:5::53', udp]
- [45, daemon, 203.0.113, 6, udp, 7000, b.test, 198.51.100.54, udp]
- [46, tv, 192.0.2, 6, tcp, 8080, '', 'fd00:1::2', tcp]
- [47, daemon, 203.0.113, 4, tcp, 7000, www.a.test, '2001:db8:5::53', udp]
- [48, daemon, 203.0.113, 4, tcp, 7000, '', 198.51.100.53, udp]
- [49, daemon, 192.0.2, 6, tcp, 8080, a.test, 192.168.1.2, tcp]
- [50, daemon, 10.77.0, 6, tcp, 7000, c.example, 198.51.100.53, udp]
- [51, alice, 10.77.0, 4, udp, 443, '', 192.168.1.2, tcp]
- [52, daemon, 203.0.113, 6, udp, 7000, '', '2001:db8:5::54', tcp]
- [53, daemon, 192.0.2, 4, tcp, 8080, b.test, 'fd00:1::2', udp]
- [54, daemon, 203.0.113, 6, tcp, 8080, '', 198.51.100.54, tcp]
- [55, daemon, 10.77.0, 4, udp, 7000, b.test, '2001:db8:5::54', udp]
- [56, alice, 192.0.2, 4, tcp, 443, '', 'fd00:1::2', tcp]
- [57, daemon, 192.0.2, 6, tcp, 7000, b.test, 192.168.1.2, udp]
- [58, daemon, 203.0.113, 6, udp, 443, c.example, 198.51.100.54, udp]
- [59, daemon, 192.0.2, 4, udp, 8080, '', 198.51.100.53, udp]
- [60, daemon, 10.77.0, 4, udp, 7000, www.a.test, 'fd00:1::2', udp]
- [61, bob, 192.0.2, 6, tcp, 443, a.test, 192.168.1.2, tcp]
- [62, daemon, 10.77.0, 4, udp, 8080, a.test, '2001:db8:5::53', udp]
- [63, daemon, 192.0.2, 6, udp, 7000, '', '2001:db8:5::53', tcp]
- [64, daemon, 10.77.0, 6, udp, 8080, '', '2001:db8:5::54', tcp]
- [65, daemon, 192.0.2, 6, udp, 7000, '', '2001:db8:5::54', tcp]
- [66, guest, 203.0.113, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [67, daemon, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::54', tcp]
- [68, daemon, 203.0.113, 6, tcp, 7000, '', '2001:db8:5::54', udp]
- [69, daemon, 10.77.0, 4, tcp, 7000, www.a.test, 198.51.100.54, udp]
- [70, daemon, 192.0.2, 4, tcp, 443, b.test, 198.51.100.54, udp]
- [71, app, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [72, daemon, 192.0.2, 4, tcp, 8080, c.example, 192.168.1.2, udp]
- [73, daemon, 192.0.2, 6, udp, 443, '', 198.51.100.53, udp]
- [74, daemon, 203.0.113, 4, tcp, 7000, a.test, 198.51.100.54, udp]
- [75, daemon, 10.77.0, 4, tcp, 443, www.a.test, 198.51.100.53, udp]
- [76, job, 10.77.0, 6, udp, 443, a.test, '2001:db8:5::54', udp]
- [77, daemon, 203.0.113, 4, tcp, 443, b.test, '2001:db8:5::53', tcp]
- [78, daemon, 192.0.2, 4, tcp, 443, '', '2001:db8:5::54', tcp]
- [79, daemon, 192.0.2, 6, tcp, 443, a.test, '2001:db8:5::53', udp]
- [80, daemon, 203.0.113, 4, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [81, alice, 192.0.2, 4, tcp, 7000, b.test, '2001:db8:5::53', udp]
- [82, daemon, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::53', tcp]
- [83, daemon, 203.0.113, 4, udp, 7000, www.a.test, '2001:db8:5::54', tcp]
- [84, daemon, 203.0.113, 4, tcp, 8080, '', 198.51.100.53, udp]
- [85, daemon, 192.0.2, 4, udp, 8080, c.example, '2001:db8:5::53', tcp]
- [86, guest, 203.0.113, 6, udp, 8080, '', '2001:db8:5::53', udp]
- [87, daemon, 203.0.113, 4, tcp, 443, c.example, '2001:db8:5::54', udp]
- [88, daemon, 10.77.0, 6, udp, 8080, b.test, 192.168.1.2, udp]
- [89, daemon, 10.77.0, 6, tcp, 8080, '', 'fd00:1::2', udp]
- [90, daemon, 203.0.113, 4, udp, 8080, www.a.test, 198.51.100.54, udp]
- [91, tv, 192.0.2, 4, tcp, 8080, a.test, 198.51.100.53, udp]
- [92, daemon, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::54', tcp]
- [93, daemon, 192.0.2, 6, tcp, 8080, b.test, 198.51.100.53, tcp]
- [94, daemon, 10.77.0, 6, udp, 7000, a.test, '2001:db8:5::54', tcp]
- [95, daemon, 10.77.0, 6, udp, 443, www.a.test, 198.51.100.54, tcp]
- [96, phone, 203.0.113, 4, tcp, 443, '', 192.168.1.2, udp]
- [97, daemon, 192.0.2, 4, tcp, 7000, www.a.test, '2001:db8:5::54', tcp]
- [98, daemon, 10.77.0, 6, tcp, 8080, a.test, 198.51.100.54, udp]
- [99, daemon, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.53, tcp]
- [100, daemon, 203.0.113, 6, tcp, 8080, a.test, 198.51.100.53, udp]
- [101, alice, 10.77.0, 6, tcp, 443, '', '2001:db8:5::53', tcp]
- [102, daemon, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', udp]
- [103, daemon, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', udp]
- [104, daemon, 10.77.0, 6, udp, 7000, b.test, '2001:db8:5::53', udp]
- [105, daemon, 10.77.0, 4, udp, 443, www.a.test, 'fd00:1::2', udp]
- [106, app, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', udp]
- [107, daemon, 203.0.113, 4, udp, 8080, '', 198.51.100.53, udp]
- [108, daemon, 203.0.113, 4, tcp, 8080, b.test, 198.51.100.54, tcp]
- [109, daemon, 192.0.2, 4, tcp, 8080, www.a.test, 198.51.100.54, udp]
- [110, daemon, 10.77.0, 4, udp, 7000, '', 'fd00:1::2', udp]
- [111, phone, 10.77.0, 6, tcp, 443, c.example, '2001:db8:5::53', udp]
- [112, daemon, 203.0.113, 6, tcp, 8080, b.test, 198.51.100.54, udp]
- [113, daemon, 203.0.113, 6, udp, 443, '', 192.168.1.2, tcp]
- [114, daemon, 192.0.2, 4, udp, 8080, c.example, 192.168.1.2, udp]
- [115, daemon, 10.77.0, 6, udp, 7000, '', 'fd00:1::2', tcp]
- [116, bob, 10.77.0, 6, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [117, daemon, 10.77.0, 4, tcp, 8080, a.test, 198.51.100.53, udp]
- [118, daemon, 192.0.2, 4, udp, 443, '', 'fd00:1::2', udp]
- [119, daemon, 203.0.113, 4, udp, 443, www.a.test, 192.168.1.2, udp]
- [120, daemon, 192.0.2, 6, udp, 8080, a.test, 192.168.1.2, udp]
- [121, tv, 192.0.2, 4, tcp, 443, a.test, 192.168.1.2, udp]
- [122, daemon, 203.0.113, 6, udp, 7000, c.example, '2001:db8:5::54', tcp]
- [123, daemon, 192.0.2, 6, udp, 7000, c.example, 198.51.100.54, udp]
- [124, daemon, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::54', udp]
- [125, daemon, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', udp]
- [126, phone, 10.77.0, 4, udp, 7000, a.test, '2001:db8:5::53', udp]
- [127, daemon, 192.0.2, 4, tcp, 8080, a.test, 198.51.100.54, udp]
- [128, daemon, 192.0.2, 6, udp, 443, '', 192.168.1.2, udp]
- [129, daemon, 203.0.113, 4, udp, 8080, c.example, '2001:db8:5::53', udp]
- [130, daemon, 192.0.2, 4, tcp, 8080, '', '2001:db8:5::54', tcp]
- [131, guest, 192.0.2, 4, udp, 7000, c.example, '2001:db8:5::53', tcp]
- [132, daemon, 10.77.0, 6, udp, 8080, '', '2001:db8:5::53', udp]
- [133, daemon, 192.0.2, 6, tcp, 8080, a.test, '2001:db8:5::54', udp]
- [134, daemon, 10.77.0, 6, udp, 443, '', 'fd00:1::2', udp]
- [135, daemon, 203.0.113, 4, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [136, daemon, 10.77.0, 6, tcp, 443, b.test, 198.51.100.53, udp]
- [137, daemon, 203.0.113, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [138, daemon, 192.0.2, 6, udp, 7000, a.test, 198.51.100.54, udp]
- [139, daemon, 10.77.0, 6, udp, 7000, a.test, 'fd00:1::2', tcp]
- [140, daemon, 10.77.0, 6, tcp, 7000, b.test, '2001:db8:5::54', tcp]
- [141, job, 10.77.0, 6, tcp, 7000, b.test, 198.51.100.54, udp]
- [142, daemon, 192.0.2, 6, tcp, 7000, b.test, 198.51.100.54, udp]
- [143, daemon, 203.0.113, 4, udp, 7000, a.test, 192.168.1.2, udp]
- [144, daemon, 10.77.0, 6, udp, 443, www.a.test, 198.51.100.53, tcp]
- [145, daemon, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [146, guest, 203.0.113, 4, tcp, 8080, c.example, 'fd00:1::2', tcp]
- [147, daemon, 203.0.113, 6, udp, 8080, '', 198.51.100.54, udp]
- [148, daemon, 192.0.2, 4, tcp, 8080, c.example, 192.168.1.2, udp]
- [149, daemon, 192.0.2, 6, udp, 7000, '', 198.51.100.53, udp]
- [150, daemon, 10.77.0, 6, tcp, 443, c.example, 'fd00:1::2', udp]
- [151, app, 192.0.2, 4, udp, 443, c.example, '2001:db8:5::54', tcp]
- [152, daemon, 10.77.0, 6, udp, 443, '', '2001:db8:5::54', udp]
- [153, daemon, 203.0.113, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [154, daemon, 10.77.0, 4, tcp, 443, c.example, 198.51.100.53, tcp]
- [155, daemon, 203.0.113, 6, tcp, 8080, b.test, '2001:db8:5::54', udp]
- [156, guest, 192.0.2, 4, udp, 7000, '', '2001:db8:5::54', udp]
- [157, daemon, 203.0.113, 6, tcp, 443, '', 198.51.100.53, tcp]
- [158, daemon, 192.0.2, 6, tcp, 7000, a.test, 198.51.100.54, udp]
- [159, daemon, 192.0.2, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [160, daemon, 203.0.113, 6, udp, 8080, '', 192.168.1.2, tcp]
applied: before
sandbox: null
