# A web server behind a sidecar. The application still sees the real client addresses.
apiVersion: meshnet/v1
kind: Interception
name: nginx
sidecar: {uids: [1337], gids: [1337]}
inbound:
  mode: tproxy
  port: 15006
  ports: "*"
  excludePorts: [15020, 15021, 15090]
  originalSource: true
outbound:
  mode: redirect
  port: 15001
  cidrs: "*"
  excludeCidrs: [169.254.169.254]
dns: {capture: resolvers, port: 15053}
marks: {inbound: 0x539, outbound: 0x53a, mask: 0xfff}
