# UDP is intercepted like TCP. DNS queries go to a separate proxy port.
apiVersion: meshnet/v1
kind: Interception
outbound: {udpPort: 15001, excludeCidrs: [198.51.100.0/24, "2001:db8:2::/64"], excludeGroups: [500]}
dns: {capture: all}
interfaces: {guest: [vm0]}
