# A cgroup rule that nft lists without its path.
backend: iptables-nft
specs:
- apiVersion: meshnet/v1
  kind: Host
  name: s0
  rules:
  - from:
      macs: ['02:00:00:00:00:30']
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64']
    action: proxy
  - from:
      cgroups: [meshnet-law.slice]
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64', 198.51.100.54, '2001:db8:5::54']
      domainFiles: [some-a.test.txt]
    action: proxy
  - from:
      interfaces: [br-+]
    to:
      cidrs: [192.0.2.0/24, '2001:db8:b::/64']
      ports: [7000]
    action: forward
    transport: udp
    address: ['2001:db8:5::80']
    hairpin: true
  - from:
      users: [4003]
    action: reject
surroundings:
  routing:
  - {sender: tv, key: iif, site: null, is_strict: false}
  - {sender: daemon, key: uidrange, site: null, is_strict: false}
  firewall:
  - label: wall0
    tool: iptables-nft
    sender: job
    key: cgroup
    verdict: drop
    families: [4, 6]
    site: null
    service: [udp, 443]
    exit: wan0
  - label: wall1
    tool: iptables-nft
    sender: daemon
    key: uid
    verdict: reject
    families: [4, 6]
    site: 10.77.0
    service: null
    exit: ''
  is_vpn_up: true
  neighbour:
    name: tailscale-nftables
    link: wg0
    addresses: [10.8.0.2, 'fd00:8::2']
    iptables: iptables-nft
attempts:
- [1, phone, 10.77.0, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [2, daemon, 192.0.2, 4, tcp, 8080, '', 'fd00:1::2', udp]
- [3, job, 10.77.0, 4, udp, 7000, a.test, 198.51.100.54, udp]
- [4, job, 10.77.0, 4, tcp, 7000, '', '2001:db8:5::54', udp]
- [5, job, 10.77.0, 6, tcp, 8080, www.a.test, 198.51.100.54, udp]
- [6, app, 192.0.2, 4, tcp, 8080, '', 198.51.100.53, udp]
- [7, job, 203.0.113, 6, tcp, 443, b.test, '2001:db8:5::54', udp]
- [8, daemon, 203.0.113, 4, tcp, 8080, a.test, 198.51.100.54, tcp]
- [9, job, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::53', tcp]
- [10, daemon, 10.77.0, 4, udp, 443, c.example, 'fd00:1::2', udp]
- [11, app, 10.77.0, 4, udp, 8080, www.a.test, '2001:db8:5::54', udp]
- [12, job, 192.0.2, 4, udp, 443, b.test, '2001:db8:5::54', udp]
- [13, daemon, 203.0.113, 4, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [14, daemon, 10.77.0, 6, tcp, 8080, a.test, 'fd00:1::2', udp]
- [15, daemon, 203.0.113, 4, udp, 443, '', '2001:db8:5::53', tcp]
- [16, app, 192.0.2, 6, tcp, 7000, '', 198.51.100.53, tcp]
- [17, tv, 10.77.0, 4, udp, 8080, a.test, 198.51.100.53, tcp]
- [18, daemon, 192.0.2, 4, udp, 443, '', '2001:db8:5::54', udp]
- [19, tv, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::53', udp]
- [20, job, 203.0.113, 4, udp, 8080, '', 192.168.1.2, udp]
- [21, app, 192.0.2, 6, udp, 443, c.example, '2001:db8:5::53', tcp]
- [22, tv, 203.0.113, 6, udp, 7000, b.test, 198.51.100.53, udp]
- [23, tv, 192.0.2, 6, tcp, 8080, www.a.test, '2001:db8:5::54', tcp]
- [24, tv, 192.0.2, 4, tcp, 443, b.test, 'fd00:1::2', udp]
- [25, job, 10.77.0, 6, tcp, 443, '', 192.168.1.2, udp]
- [26, phone, 10.77.0, 6, tcp, 7000, a.test, 198.51.100.53, tcp]
- [27, daemon, 10.77.0, 4, udp, 7000, www.a.test, 'fd00:1::2', udp]
- [28, tv, 203.0.113, 6, udp, 8080, www.a.test, '2001:db8:5::53', udp]
- [29, daemon, 192.0.2, 4, tcp, 443, b.test, 198.51.100.54, udp]
- [30, job, 203.0.113, 4, tcp, 8080, b.test, 'fd00:1::2', udp]
- [31, daemon, 10.77.0, 6, udp, 443, a.test, 198.51.100.54, tcp]
- [32, daemon, 192.0.2, 4, tcp, 8080, b.test, 192.168.1.2, udp]
- [33, tv, 192.0.2, 6, udp, 8080, www.a.test, 198.51.100.54, tcp]
- [34, tv, 192.0.2, 4, udp, 443, '', 198.51.100.54, tcp]
- [35, tv, 192.0.2, 6, tcp, 443, a.test, 198.51.100.54, udp]
- [36, tv, 203.0.113, 6, udp, 8080, b.test, '2001:db8:5::53', tcp]
- [37, daemon, 10.77.0, 4, tcp, 443, '', 198.51.100.53, tcp]
- [38, daemon, 192.0.2, 6, tcp, 7000, '', 198.51.100.54, udp]
- [39, job, 10.77.0, 6, tcp, 7000, a.test, 198.51.100.54, udp]
- [40, tv, 203.0.113, 4, udp, 443, '', '2001:db8:5::54', udp]
- [41, phone, 192.0.2, 4, udp, 7000, a.test, '2001:db8:5::53', udp]
- [42, tv, 203.0.113, 6, tcp, 443, b.test, 198.51.100.53, tcp]
- [43, daemon, 192.0.2, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
- [44, job, 10.77.0, 4, udp, 7000, b.test, 'fd00:1::2', udp]
- [45, job, 10.77.0, 6, tcp, 443, '', 198.51.100.53, udp]
- [46, job, 203.0.113, 4, udp, 7000, a.test, '2001:db8:5::54', tcp]
- [47, tv, 203.0.113, 4, udp, 8080, '', 192.168.1.2, tcp]
- [48, job, 192.0.2, 6, udp, 443, '', '2001:db8:5::53', udp]
- [49, job, 203.0.113, 4, tcp, 7000, '', 198.51.100.53, udp]
- [50, job, 203.0.113, 6, udp, 8080, '', '2001:db8:5::54', udp]
- [51, app, 10.77.0, 6, tcp, 8080, b.test, '2001:db8:5::53', tcp]
- [52, tv, 203.0.113, 6, udp, 8080, '', 198.51.100.54, tcp]
- [53, daemon, 192.0.2, 4, tcp, 443, c.example, 192.168.1.2, tcp]
- [54, daemon, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::54', tcp]
- [55, tv, 10.77.0, 4, udp, 443, '', '2001:db8:5::54', tcp]
- [56, app, 192.0.2, 4, tcp, 8080, c.example, 198.51.100.54, udp]
- [57, daemon, 10.77.0, 6, tcp, 7000, c.example, 192.168.1.2, udp]
- [58, job, 203.0.113, 6, udp, 443, www.a.test, '2001:db8:5::53', tcp]
- [59, tv, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::54', tcp]
- [60, daemon, 10.77.0, 6, tcp, 443, c.example, 198.51.100.53, udp]
- [61, app, 10.77.0, 4, udp, 443, '', '2001:db8:5::53', udp]
- [62, job, 192.0.2, 6, tcp, 443, c.example, '2001:db8:5::53', udp]
- [63, job, 192.0.2, 4, udp, 8080, a.test, '2001:db8:5::54', udp]
- [64, job, 192.0.2, 6, udp, 443, '', '2001:db8:5::54', udp]
- [65, job, 10.77.0, 6, udp, 7000, b.test, '2001:db8:5::54', tcp]
- [66, job, 192.0.2, 6, tcp, 7000, '', '2001:db8:5::54', udp]
- [67, daemon, 203.0.113, 6, udp, 7000, '', 192.168.1.2, tcp]
- [68, tv, 192.0.2, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [69, job, 10.77.0, 4, udp, 8080, '', 198.51.100.54, udp]
- [70, job, 203.0.113, 6, udp, 8080, www.a.test, 198.51.100.53, tcp]
- [71, daemon, 10.77.0, 4, udp, 443, www.a.test, 'fd00:1::2', tcp]
- [72, tv, 203.0.113, 6, tcp, 7000, b.test, '2001:db8:5::53', udp]
- [73, daemon, 192.0.2, 4, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [74, job, 10.77.0, 4, udp, 443, a.test, 'fd00:1::2', udp]
- [75, tv, 10.77.0, 6, udp, 443, b.test, 'fd00:1::2', udp]
- [76, daemon, 10.77.0, 6, udp, 7000, '', '2001:db8:5::54', udp]
- [77, daemon, 10.77.0, 4, udp, 7000, '', 198.51.100.54, udp]
- [78, tv, 10.77.0, 6, udp, 443, '', 'fd00:1::2', udp]
- [79, daemon, 192.0.2, 4, tcp, 8080, b.test, '2001:db8:5::54', udp]
- [80, daemon, 192.0.2, 6, tcp, 443, b.test, '2001:db8:5::53', udp]
- [81, job, 203.0.113, 6, udp, 443, www.a.test, 198.51.100.54, tcp]
- [82, tv, 203.0.113, 6, tcp, 443, b.test, '2001:db8:5::53', udp]
- [83, job, 203.0.113, 6, tcp, 443, a.test, 'fd00:1::2', udp]
- [84, job, 203.0.113, 4, udp, 443, b.test, 192.168.1.2, udp]
- [85, tv, 10.77.0, 6, tcp, 8080, '', 198.51.100.54, tcp]
- [86, bob, 10.77.0, 6, udp, 443, a.test, 198.51.100.53, tcp]
- [87, tv, 203.0.113, 4, udp, 8080, '', 192.168.1.2, udp]
- [88, tv, 10.77.0, 4, tcp, 443, '', '2001:db8:5::53', udp]
- [89, tv, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::53', tcp]
- [90, tv, 10.77.0, 6, udp, 7000, '', 192.168.1.2, udp]
- [91, app, 192.0.2, 6, udp, 8080, a.test, 198.51.100.53, udp]
- [92, job, 192.0.2, 6, tcp, 443, '', 192.168.1.2, tcp]
- [93, daemon, 10.77.0, 4, tcp, 443, a.test, 198.51.100.54, udp]
- [94, tv, 192.0.2, 6, udp, 7000, '', 192.168.1.2, udp]
- [95, daemon, 203.0.113, 6, tcp, 443, c.example, 198.51.100.54, tcp]
- [96, app, 203.0.113, 6, tcp, 443, b.test, 192.168.1.2, tcp]
- [97, tv, 203.0.113, 6, tcp, 7000, a.test, 192.168.1.2, udp]
- [98, tv, 192.0.2, 4, tcp, 443, b.test, '2001:db8:5::54', udp]
- [99, daemon, 10.77.0, 4, udp, 7000, c.example, 198.51.100.53, udp]
- [100, job, 203.0.113, 4, tcp, 8080, '', '2001:db8:5::53', udp]
- [101, app, 10.77.0, 6, tcp, 8080, a.test, '2001:db8:5::53', udp]
- [102, daemon, 192.0.2, 6, tcp, 443, c.example, 192.168.1.2, tcp]
- [103, job, 203.0.113, 4, udp, 7000, www.a.test, 198.51.100.53, udp]
- [104, job, 203.0.113, 4, udp, 8080, b.test, 'fd00:1::2', udp]
- [105, tv, 203.0.113, 4, udp, 443, a.test, 192.168.1.2, udp]
- [106, tv, 203.0.113, 6, udp, 7000, a.test, 198.51.100.54, udp]
- [107, tv, 192.0.2, 4, tcp, 8080, b.test, 'fd00:1::2', udp]
- [108, daemon, 192.0.2, 6, udp, 8080, '', 192.168.1.2, udp]
- [109, job, 192.0.2, 4, tcp, 443, a.test, 198.51.100.54, udp]
- [110, daemon, 10.77.0, 6, udp, 8080, '', 198.51.100.54, tcp]
- [111, phone, 10.77.0, 6, udp, 7000, c.example, '2001:db8:5::53', udp]
- [112, job, 192.0.2, 4, tcp, 7000, '', '2001:db8:5::53', udp]
- [113, job, 192.0.2, 4, udp, 443, a.test, '2001:db8:5::54', udp]
- [114, job, 192.0.2, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [115, tv, 203.0.113, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [116, alice, 203.0.113, 6, udp, 443, '', '2001:db8:5::54', udp]
- [117, tv, 192.0.2, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [118, tv, 192.0.2, 4, udp, 8080, www.a.test, 192.168.1.2, tcp]
- [119, job, 10.77.0, 4, tcp, 443, '', 'fd00:1::2', tcp]
- [120, job, 192.0.2, 6, udp, 7000, b.test, '2001:db8:5::54', udp]
- [121, guest, 10.77.0, 6, tcp, 7000, a.test, 192.168.1.2, udp]
- [122, job, 192.0.2, 4, udp, 8080, c.example, 192.168.1.2, tcp]
- [123, daemon, 203.0.113, 4, udp, 8080, a.test, 192.168.1.2, udp]
- [124, job, 203.0.113, 4, tcp, 8080, b.test, '2001:db8:5::53', udp]
- [125, daemon, 203.0.113, 4, tcp, 7000, c.example, 192.168.1.2, udp]
- [126, phone, 203.0.113, 4, tcp, 443, '', '2001:db8:5::54', udp]
- [127, daemon, 203.0.113, 6, tcp, 8080, b.test, 198.51.100.53, tcp]
- [128, job, 10.77.0, 4, udp, 8080, a.test, '2001:db8:5::54', udp]
- [129, daemon, 203.0.113, 4, tcp, 8080, '', 198.51.100.54, tcp]
- [130, job, 10.77.0, 6, udp, 7000, '', 192.168.1.2, tcp]
- [131, phone, 203.0.113, 4, tcp, 8080, a.test, 192.168.1.2, udp]
- [132, daemon, 10.77.0, 6, tcp, 7000, a.test, 'fd00:1::2', udp]
- [133, daemon, 10.77.0, 6, tcp, 7000, '', '2001:db8:5::53', udp]
- [134, tv, 203.0.113, 4, tcp, 7000, '', '2001:db8:5::54', udp]
- [135, daemon, 192.0.2, 6, udp, 7000, '', 198.51.100.53, tcp]
- [136, job, 10.77.0, 6, udp, 443, '', 192.168.1.2, tcp]
- [137, daemon, 192.0.2, 4, tcp, 8080, c.example, 'fd00:1::2', udp]
- [138, daemon, 10.77.0, 4, udp, 7000, b.test, 198.51.100.53, udp]
- [139, daemon, 10.77.0, 6, udp, 443, b.test, '2001:db8:5::53', udp]
- [140, tv, 10.77.0, 4, tcp, 7000, a.test, '2001:db8:5::54', udp]
- [141, daemon, 10.77.0, 6, udp, 8080, '', 'fd00:1::2', udp]
- [142, tv, 203.0.113, 4, tcp, 8080, www.a.test, 198.51.100.53, tcp]
- [143, job, 192.0.2, 4, tcp, 8080, a.test, 198.51.100.53, tcp]
- [144, daemon, 203.0.113, 6, tcp, 8080, '', '2001:db8:5::54', udp]
- [145, tv, 10.77.0, 6, udp, 7000, www.a.test, 192.168.1.2, udp]
- [146, app, 10.77.0, 6, tcp, 443, c.example, '2001:db8:5::53', udp]
- [147, tv, 203.0.113, 6, tcp, 7000, a.test, '2001:db8:5::54', tcp]
- [148, daemon, 203.0.113, 6, udp, 7000, c.example, 198.51.100.54, udp]
- [149, daemon, 192.0.2, 4, tcp, 443, www.a.test, '2001:db8:5::54', tcp]
- [150, tv, 10.77.0, 4, udp, 443, www.a.test, 198.51.100.54, udp]
- [151, phone, 10.77.0, 4, udp, 8080, b.test, 198.51.100.54, udp]
- [152, tv, 203.0.113, 6, tcp, 8080, b.test, '2001:db8:5::53', udp]
- [153, job, 203.0.113, 6, udp, 443, a.test, 198.51.100.54, udp]
- [154, tv, 192.0.2, 6, tcp, 443, '', '2001:db8:5::53', udp]
- [155, daemon, 10.77.0, 4, tcp, 8080, c.example, '2001:db8:5::54', udp]
- [156, daemon, 192.0.2, 6, tcp, 8080, www.a.test, 'fd00:1::2', udp]
- [157, tv, 203.0.113, 6, udp, 7000, b.test, 192.168.1.2, udp]
- [158, job, 10.77.0, 4, tcp, 7000, c.example, 198.51.100.54, udp]
- [159, job, 192.0.2, 6, udp, 443, www.a.test, 198.51.100.53, udp]
- [160, tv, 10.77.0, 6, udp, 443, '', '2001:db8:5::54', tcp]
applied: before
sandbox: null
