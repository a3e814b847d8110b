# With an empty group list, no outbound traffic is intercepted.
apiVersion: meshnet/v1
kind: Interception
outbound: {groups: []}
