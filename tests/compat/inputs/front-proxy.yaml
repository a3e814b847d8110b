apiVersion: meshnet/v1
kind: Interception
families: [ipv4, ipv6]
routing: {returnPath: true}
