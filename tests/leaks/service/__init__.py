"""The service test: events against the long-running commands.

`make test-leaks` plays 1,000 events against `up`, `watch`, the unit's command, `unwrap` and `sidecar`, side by side.
Clients keep TCP streams, UDP flows and lookups running, and open new ones. An event edits or reloads a spec, kills or
stops a worker, cuts off an upstream, the resolver or the application, flushes rules or routes, blocks, fills or rotates
the log, or restarts the command. `tests/leaks/service/events.py` says which clients each event concerns. The servers,
the resolver and the upstreams are stand-ins.

- Leak: Traffic took a way that the spec forbids, or the resolver saw a name that it must not see. Only the time between
  a flush and its repair is exempt.
- Loss: A client that the event doesn't concern missed an answer, or another client didn't recover. A UDP flow must
  recover on its old socket.
- Fault: `status --strict`, the metrics or the log disagreed with the clients, the command ended, or its memory grew by
  a tenth.

The seed fixes the events, but not their timing. `make test-slow` plays two or three events for each command.

    make test-leaks SERVICE='--command up --events flush-rules cut-upstream --verbose'
    make test-leaks SERVICE='--checkout ../meshnet-0.5.0 --count 100'
"""
