# Traffic on an excluded interface bypasses the proxy in both directions. So do DNS queries.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: tproxy}
interfaces: {exclude: [eth8, "eth1+"]}
dns: {capture: all}
