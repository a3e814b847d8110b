"""The two engines that send the first packet of each kind of flow, and see where it arrives.

``with_listeners.py`` is for an idle pod. Test listeners take the ports of the proxy and the application, and answer.

``by_tracing.py`` is for a namespace whose ports are in use. It reads the kernel's trace of each packet
(``traced_batches.py``), and drops the packet before any program gets it.

``api/verify_stages/first_packets.py`` chooses between them.
"""
