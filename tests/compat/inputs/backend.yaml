apiVersion: meshnet/v1
kind: Interception
routing: {replyVia: [10.77.0.1], replyPorts: [8080]}
