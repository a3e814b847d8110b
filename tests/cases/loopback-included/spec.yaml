# One loopback CIDR and two localhost ports are intercepted. Other loopback traffic is not.
apiVersion: meshnet/v1
kind: Interception
outbound:
  cidrs: [127.0.0.0/8, 203.0.113.0/24, "2001:db8:1::/64"]
  loopbackCidr: 127.0.0.1/32
  loopbackPorts: [81, 8080, "9090-9099"]
  excludePorts: [81]
