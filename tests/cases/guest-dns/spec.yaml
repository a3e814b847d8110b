# A guest's DNS queries are captured like the pod's.
apiVersion: meshnet/v1
kind: Interception
interfaces: {guest: [vm9, "vm0+"]}
dns: {capture: all}
