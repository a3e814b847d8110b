apiVersion: meshnet/v1
kind: Interception
