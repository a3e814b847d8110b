# Clients in the listed CIDRs reach the application directly.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: tproxy, excludeSources: [198.51.100.0/24, "2001:db8:2::/64"]}
