apiVersion: meshnet/v1
kind: Host
routing: {replyVia: [10.0.1.1], replyPorts: [8080], replyMacs: ["02:00:00:00:00:01"]}
