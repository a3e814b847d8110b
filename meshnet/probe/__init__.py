"""Send real packets through a namespace and observe where they go, for ``verify`` and ``trace``.

    cases/           chooses the flows to probe, each with the spec's prediction
    first_packets/   sends the first packet of each, to test listeners or under the kernel's trace
    legs/            tests both directions of the connections that a request needs
    checks/          tests rarer cases, such as the port clash
    connect/         makes real connections. Only these reach the pod's programs
    traffic/         builds the packets, sockets and temporary links for all of them

``api/verifier.py`` runs these as stages, and ``report.py`` puts their findings into words.
"""
