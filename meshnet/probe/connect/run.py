"""Set up a client, make one real connection, and return the verdict."""

from __future__ import annotations

from meshnet.core.kernel import links
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.spec import Spec
from meshnet.probe.connect.client import attach_client, client_socket
from meshnet.probe.connect.request import ProxyFacts, choose_request
from meshnet.probe.connect.verdict import Verdicts
from meshnet.probe.connect.visit import Visit, speaks_tls
from meshnet.probe.legs.scene import Scene
from meshnet.probe.stage_results import ConnectionResult
from meshnet.probe.traffic.network import ProbeTestbed


@links.shared_handles()
def connect_to_port(
    pod: Namespace, spec: Spec, families: tuple[Family, ...], scene: Scene, port: int, proxy: ProxyFacts
) -> ConnectionResult:
    """Connect to a port of the pod's application. Raises MeshnetError if the kernel lacks what that needs."""
    with ProbeTestbed(pod, spec, families, peer=None) as testbed, pod.entered():
        request = choose_request(spec, scene, testbed.layout, port)
        verdicts = Verdicts(spec, scene, request)
        if request.is_intercepted and proxy.obstacle:
            return verdicts.untested(proxy.obstacle)

        attach_client(testbed, request.flow)
        with client_socket(testbed, request.flow) as sock:
            evidence = Visit(pod, sock, request, proxy).run()

        if evidence.is_turned_away and proxy.may_demand_tls:
            with client_socket(testbed, request.flow) as sock:
                if speaks_tls(sock, request):
                    return verdicts.untested("the proxy demands TLS, as with mutual TLS")
        return verdicts.judge(evidence)
