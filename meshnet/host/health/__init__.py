"""Find out whether meshnet's own proxies and rules do their job, for ``status`` and ``doctor``.

These cases of a fault are special:

- Refused connections stop counting as soon as the application listens. Datagrams without a reply count only if nothing
  listens on their port.
- An untrusted peer that sends no header, such as a port scanner, never counts. A sidecar's failures count only for a
  port that it has reached before, or if it has never reached any port.
- ``unwrap --container`` shows both in the container and on the host, while the container runs.
- Without a writable ``/run``, a killed ``unwrap`` leaves no stored spec, so it isn't reported.
"""
