kumaDPUser: "5678"
redirect:
  inbound:
    excludePorts: [22]
  outbound:
    excludePortsForUIDs: ["tcp:53,3000-5000:106-108"]
    excludePortsForIPs: [169.254.169.254]
  dns:
    enabled: true
    captureAll: true
  vnet:
    networks: ["docker0:172.17.0.0/16"]
