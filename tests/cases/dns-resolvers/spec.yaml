# Only queries to the listed resolvers are captured.
apiVersion: meshnet/v1
kind: Interception
dns: {capture: resolvers, resolvers: [203.0.113.53, "2001:db8:1::53"]}
