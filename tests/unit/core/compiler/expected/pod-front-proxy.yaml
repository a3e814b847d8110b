apiVersion: meshnet/v1
kind: Interception
routing: {returnPath: true}
