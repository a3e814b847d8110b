# Intercept selected IPv4 and IPv6 ports and networks. The proxy listens on a port range and marks its own packets.
apiVersion: meshnet/v1
kind: Interception
name: selected
families: [ipv4, ipv6]
sidecar: {uids: [], gids: [], mark: 0x100}
inbound:
  mode: redirect
  port: 15006-15009
  ports: [80, 443, 9000-9100]
  excludeSources: [10.1.0.0/16, "2001:db8:1::/48"]
  tunnelPort: null
  originalSource: false
outbound:
  cidrs: [10.0.0.0/8, "2001:db8::/32"]
  excludeCidrs: [10.96.0.1]
  ports: [443]
dropInvalid: true
