"""Answer the DNS queries of the proxy's clients, and look names up for them.

meshnet reads ``/etc/hosts``, and then asks the servers in ``/etc/resolv.conf``. It turns to the next server after an
error or 2.5 seconds. If ``/etc/nsswitch.conf`` has modules such as ``mdns`` or ``myhostname``, libc looks up single
labels, names such as ``printer.local``, and the host's name.

A resolver on this host forwards queries over its own route, which could bypass a client's VPN. So for a client with a
different route, meshnet asks the resolver that the client queried, or else the host's remote resolvers. A client can't
bypass the rules by choosing its own resolver.

Identical queries share one lookup. Answers are cached within their TTL, separately for each resolver and route, until
the rules change. A negative answer is cached only if it has an SOA record. One client can have 512 lookups pending, or
fewer if other clients have many. Its further queries get REFUSED unless they are cached, and ``status`` names it.
"""
