apiVersion: meshnet/v1
kind: Host
routing: {replyVia: [10.0.1.1], replyPorts: [8080], replyInterfaces: [wg0]}
