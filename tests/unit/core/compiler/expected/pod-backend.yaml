apiVersion: meshnet/v1
kind: Interception
routing: {replyVia: [10.0.1.1], replyPorts: [8080], replyMacs: ["02:00:00:00:00:01"]}
