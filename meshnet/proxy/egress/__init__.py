"""The proxy behind ``action: proxy`` and ``to.domains``, which ``meshnet up`` and the unit run.

``routes.py`` applies a spec's rules to a connection, and ``queries.py`` to a DNS query. ``streams.py`` and
``datagrams.py`` add that to the relays that ``run``, ``sidecar`` and ``unwrap`` use too.

One relayed connection takes these steps. A bare file name is in the folder of the path before it.

1. Compile the policy. ``core/compiler/intent/policy.py`` takes all specs. ``sender_groups.py`` splits the senders into
   groups that the same rules select, and chooses their ports. ``own_proxy.py`` and ``name_captures.py`` make the
   captures that lead there.
2. Start the proxy. ``service/supervisor/egress_plans.py`` packs the groups (``core/model/name_policy.py``) for the
   workers.
3. Answer the lookup. ``proxy/dns/answerer.py`` takes the query, ``question.py`` chooses the reply, and ``resolver.py``
   asks the servers. For real addresses, ``real_answers.py`` first admits them in the kernel.
4. Decide. ``proxy/tcp/server.py`` accepts the connection, and gives it to its admitter (``proxy/egress/streams.py``).
   ``router.py``, which ``run`` uses too, asks ``decide`` in ``core/model/decision.py`` about the name, and then about
   each of its addresses. That function does no I/O. ``core/compiler/meaning.py`` stays independent of it, as the tests'
   oracle.
5. Connect as the sender. Every onward socket comes from ``proxy/way_out.py``. It gets the sender's route from
   ``sender_routing.py``, and the permitted interfaces from ``core/model/confinement.py``.
6. Relay. ``proxy/tcp/hello_filter.py`` checks the site that the client names, and ``relay.py`` copies the data.
7. Report. ``proxy/events/stream.py`` passes the connection to the counters, doctor's reasons and the log. Refusals go
   on to ``service/supervisor/events.py``, which runs the terminal and ``--learn``. ``service/kernel_refusals.py`` adds
   the packets that the kernel refused.
"""
