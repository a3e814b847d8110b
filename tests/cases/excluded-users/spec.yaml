# Users can be excluded entirely, or only for some ports or one protocol. This also applies to DNS capture.
apiVersion: meshnet/v1
kind: Interception
outbound:
  excludeUsers:
    - {uids: [500]}
    - {uids: [106-108, 120], ports: [53, 9000-9100], transport: tcp}
    - {uids: [600-601], ports: [53], transport: udp}
    - {uids: [1337], ports: [443]}
dns: {capture: all}
