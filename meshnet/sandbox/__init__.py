"""``meshnet run``: run a command in a network namespace (the sandbox) whose only exit is a proxy.

There are two processes. The child creates the namespaces, loads the rules and opens the listening sockets
(``launch/enter.py``). It passes the sockets to the parent, drops its capabilities and executes the command.

A socket stays in the namespace where it was created. The parent can therefore accept connections inside the sandbox and
open new ones outside (``proxy/gateway.py``). No packet leaves the sandbox directly. After the command exits, the parent
finishes its uploads (``pending_uploads.py``).

Lookups are answered as under ``up``, with synthetic addresses and the host's search list. A refused name gets a
synthetic address too, so that the refusal can name the port and the process.

With ``--allow`` or ``--deny``, meshnet also checks the site that the client asks for, because sites can share an
address.

With ``--proxy``, names are looked up through the proxy, from the server in ``--resolver`` or the host's public one. If
a CIDR rule applies, the proxy gets the address that meshnet checked, and otherwise the name. If no DNS server is
reachable through the proxy, meshnet checks CIDR rules against the answers of the host's resolver.

If an HTTP proxy forbids ``CONNECT`` to port 80, meshnet sends it plain HTTP, one request per connection. WebSocket
doesn't work then. If the command connected to a domain, that domain replaces the ``Host`` header. If it connected to an
address, the header stays. Most proxies route by the URL, so meshnet then copies the header's domain into the URL,
provided that the rules allow that domain at any address.
"""
