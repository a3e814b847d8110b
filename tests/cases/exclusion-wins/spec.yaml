# Exclusions take precedence over included ports, included CIDRs and DNS capture.
apiVersion: meshnet/v1
kind: Interception
outbound:
  cidrs: "*"
  ports: [9090]
  excludePorts: [8080, 443]
  excludeCidrs: [203.0.113.0/24, "2001:db8:1::/64"]
  excludeGroups: [500]
dns: {capture: all}
