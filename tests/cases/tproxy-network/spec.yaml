# Traffic from containers on a bridge is outbound if it leaves their subnet, and inbound if it goes to the pod.
apiVersion: meshnet/v1
kind: Interception
inbound: {mode: tproxy, ports: [80]}
interfaces:
  networks:
    - {interface: vm+, cidrs: [10.79.0.0/24, "fd79::/64"]}
outbound: {excludePorts: [8080], excludeCidrs: [198.51.100.0/24, "2001:db8:2::/64"]}
dns: {capture: all}
