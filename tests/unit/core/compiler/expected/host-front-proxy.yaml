apiVersion: meshnet/v1
kind: Host
routing: {returnPath: true}
