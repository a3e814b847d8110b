"""The namespaces, rules and servers for one run of a scenario variant."""

from __future__ import annotations

import contextlib
import json
from typing import Any

from meshnet.kernel import links
from meshnet.kernel.netfilter.xtables import Xtables
from meshnet.kernel.netns import Namespace
from meshnet.lab.balancer import start_balancer
from meshnet.lab.evidence import Snapshot, matched_rules, take_snapshot
from meshnet.lab.scenario import Run
from meshnet.model.cidr import Family
from meshnet.model.ports import PortRange
from meshnet.model.value import replace
from meshnet.reconciler.session import Session
from meshnet.sidecar.config import Settings, settings_from_spec
from meshnet.sidecar.envoy import EnvoyOptions
from meshnet.sidecar.process import module_command
from meshnet.testbed import servers
from meshnet.testbed.capture import Capture, Frame
from meshnet.testbed.client import HttpConnection
from meshnet.testbed.process import Child, start, start_application
from meshnet.testbed.servers import Counts
from meshnet.testbed.topology import ADDRESSES, Topology, address

SEGMENT_SIZES = (1386, 1387)
"""The MSS of the sidecar's inbound and outbound listeners, which identifies them in a captured SYN-ACK."""

MAX_CONNECTIONS = 600
"""The sidecar's limit on open connections: above LOOP_THRESHOLD, but low enough to keep a loop harmless."""

SIDECAR_OVERRIDES: dict[str, Any] = {
    "max_connections": MAX_CONNECTIONS,
    "connect_seconds": 1.0,
    "segment_sizes": SEGMENT_SIZES,
}
"""Settings that apply to every sidecar in the lab."""


class Testbed:
    """A context manager that sets up a run's namespaces, rules and servers, and tears them down on exit.

    With a ``prefix``, the namespaces get names such as ``mnlab-pod``. With ``capture``, the pod's packets are recorded.
    Entering raises ToolError if a server fails to start.
    """

    def __init__(self, run: Run, *, prefix: str = "", capture: bool = True) -> None:
        self.run = run
        self.variant = run.variant
        self.topology = Topology(run.scenario.layout, prefix)
        self.sidecars: dict[str, servers.Sidecar] = {}
        self.applications: dict[str, Child] = {}
        self.open_connections: dict[str, HttpConnection] = {}
        self.snapshots: list[Snapshot] = []
        self.frames: list[Frame] = []
        self._capture: Capture | None = None
        self.step_starts: list[tuple[int, str]] = []  # (start time in nanoseconds, step name)
        self._capture_enabled = capture
        self._stack = contextlib.ExitStack()

    @property
    def family(self) -> Family:
        return self.run.family

    @property
    def pods(self) -> tuple[str, ...]:
        """The names of the pods that get rules and a sidecar: three for ZooKeeper, otherwise one."""
        if self.variant.application.kind == "zookeeper":
            return ("pod", "second-pod", "third-pod")
        return ("pod",)

    def __enter__(self) -> Testbed:
        try:
            self._stack.enter_context(self.topology)
            self._stack.callback(self._close_connections)
            interfaces = ("eth0", "lo", "eth1") if self.run.scenario.layout.second_interface else ("eth0", "lo")
            if self._capture_enabled:
                self._capture = self._stack.enter_context(Capture(self.topology.pod, interfaces))
            self._configure_network()
            for pod in self.pods:
                if self.variant.applied:  # otherwise, a later step applies the rules
                    self.apply(pod)
            if self.variant.application.kind in ("echo", "nginx"):
                self._start_applications()
            for pod in self.pods:
                self._start_sidecar(pod)
            targets_outside_pod = ("remote", "client", "client-second")
            if any(step.target in targets_outside_pod for step in self.variant.steps):
                external_server = start_application(self.topology.client, port=80)
                self.applications["application outside"] = self._stack.enter_context(external_server)
            if self.variant.balancer != "none":
                target = ADDRESSES["pod"][self.family]
                balancer = start_balancer(self.topology["second-pod"], target, self.variant.balancer)
                self.applications["balancer"] = self._stack.enter_context(balancer)
            if any(step.do == "dns" for step in self.variant.steps):
                self._start_resolvers()
            if self._capture is not None:
                self._capture.drain()  # discard the packets sent during start-up
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for child in self.applications.values():  # stop them in parallel, because ZooKeeper servers exit slowly
            child.terminate()
        self._stack.close()

    def namespace(self, name: str) -> Namespace:
        """Return the namespace for a name such as "client" or "pod". "pod-second", the pod's eth1, maps to the pod."""
        return self.topology[name.removesuffix("-second")]

    def apply(self, pod: str = "pod") -> None:
        """Install the variant's spec or ready-made iptables rules in a pod."""
        if self.variant.spec is not None:
            # Run from the node's namespace, as the CNI plugin does, so that meshnet can find the node's addresses.
            node = self.topology.namespaces.get("node")
            with node.entered() if node else contextlib.nullcontext(), self._session(pod) as session:
                session.apply(self.variant.spec)
        elif self.variant.rules is not None:
            with self.topology[pod].entered():
                Xtables("legacy").restore(4, self.variant.rules.text)

    def remove(self, pod: str = "pod") -> None:
        """Remove meshnet's rules from a pod."""
        with self._session(pod) as session:
            session.remove()

    def stop_on_exit(self, child: Child) -> None:
        """Stop ``child`` when the testbed is torn down."""
        self._stack.enter_context(child)

    def keep_conntrack_active(self) -> None:
        """Add a no-op rule that keeps conntrack and NAT active after meshnet's rules are removed."""
        text = "*nat\n-A POSTROUTING -m conntrack --ctstate RELATED\nCOMMIT\n"
        with self.topology.pod.entered():
            Xtables("legacy" if self.run.backend == "iptables-legacy" else "nft").restore(self.family, text)

    def counts(self) -> Counts:
        """Return the connection counters of the main pod's sidecar, or zeros if it has none."""
        sidecar = self.sidecars.get("pod")
        return sidecar.counts() if sidecar is not None else Counts()

    def take_snapshot(self) -> None:
        """Record the pod's current sockets and conntrack entries."""
        self.snapshots.append(take_snapshot(self.topology.pod))

    def collect_frames(self) -> list[Frame]:
        """Return all frames captured in the pod so far."""
        if self._capture is not None:
            self.frames += self._capture.drain()
        return self.frames

    def rule_counters(self) -> tuple[str, ...]:
        """Return the pod's rules that have matched a packet, with their counters."""
        return matched_rules(self.topology.pod, self.run.backend, self.family)

    def access_log(self) -> list[str]:
        """Return the lines of the nginx access log, or [] if the application is not nginx."""
        if self.variant.application.kind != "nginx":
            return []
        text = "".join(servers.read_server_file(child, servers.ACCESS_LOG) for child in self.applications.values())
        return text.splitlines()

    def logs(self) -> dict[str, str]:
        """Return each server's stderr output by server name."""
        sidecars = {f"sidecar in {name}": sidecar.child.stderr for name, sidecar in self.sidecars.items()}
        return {**sidecars, **{name: child.stderr for name, child in self.applications.items()}}

    def settings(self) -> Settings:
        """Return the settings of the run's sidecar."""
        return sidecar_settings(self.run)

    def _session(self, pod: str) -> Session:
        return Session(self.topology[pod].fd_ref, self.run.backend)

    def _configure_network(self) -> None:
        """Set up the sysctls, policy routing and service address that the variant needs."""
        rules = self.variant.rules
        pod = self.topology.pod
        if rules is not None:
            links.write_sysctl(pod, "net/ipv4/conf/eth0/route_localnet", int(rules.route_localnet))
            if rules.policy_routing:
                links.add_local_route(pod, "0.0.0.0/0", table=133, mark=1337)
        for key, number in self.variant.sysctls:
            links.write_sysctl(pod, key, number)
        if any(step.target == "service" for step in self.variant.steps):
            self._add_service()

    def _add_service(self) -> None:
        """Imitate kube-proxy on the node: DNAT the service address to the pod, and masquerade hairpin traffic."""
        for family in self.topology.families:
            pod, service = address("pod", family), address("service", family)
            target = f"{pod}:80" if family == 4 else f"[{pod}]:80"
            text = (
                f"*nat\n-A PREROUTING -d {service} -p tcp --dport 80 -j DNAT --to-destination {target}\n"
                f"-A POSTROUTING -s {pod} -d {pod} -j MASQUERADE\nCOMMIT\n"
            )
            with self.topology["node"].entered():
                Xtables("legacy").restore(family, text)

    def _start_applications(self) -> None:
        """Start one nginx or echo server in the pod for each application port."""
        application = self.variant.application
        hosts_by_setting = {"any": servers.ANY_HOST, "pod": ADDRESSES["pod"], "loopback": ADDRESSES["loopback"]}
        hosts = hosts_by_setting[application.listens]
        for port in application.ports:
            if application.kind == "nginx":
                sidecar_addresses = ("127.0.0.6", "::6", "127.0.0.1", "::1")
                child = servers.start_nginx(
                    self.topology.pod,
                    port=port,
                    uid=application.uid,
                    gid=application.uid,
                    trusted_header=application.trusted_header,
                    trusted=sidecar_addresses,
                    hosts=hosts,
                )
            else:
                bind_hosts = [] if application.listens == "any" else list(hosts.values())
                child = start_application(
                    self.topology.pod, port=port, uid=application.uid, gid=application.uid, hosts=bind_hosts
                )
            self.applications[f"application on {port}"] = self._stack.enter_context(child)

    def _start_sidecar(self, pod: str) -> None:
        """Start the variant's sidecar, if any. Both Envoy and the embedded proxy are configured with EnvoyOptions."""
        sidecar = self.variant.sidecar
        if sidecar.kind == "none":
            return
        application_ports = sidecar.declared
        config = EnvoyOptions(
            self.settings(),
            application_ports,
            address_header=sidecar.address_header,
            admin=servers.ADMIN_SOCKET,
            access_log=servers.ACCESS_LOG,
            max_connections=MAX_CONNECTIONS,
        )
        proxy = servers.start_proxy(
            sidecar.kind, config, self.topology[pod], require_client_certificate=sidecar.require_client_certificate
        )
        self.sidecars[pod] = self._stack.enter_context(proxy)

    def _start_resolvers(self) -> None:
        """Start two DNS servers: a stand-in for the sidecar's DNS proxy, and an upstream resolver outside the pod."""
        sidecar_uid = self.settings().uid
        upstream_addresses = list(ADDRESSES["resolver"].values())
        for name, namespace, port, listen_addresses, run_as_uid in (
            ("dns-proxy", "pod", 15053, list(ADDRESSES["loopback"].values()), sidecar_uid),
            ("upstream", "client", 53, upstream_addresses, None),
        ):
            config = json.dumps({"name": name, "port": port, "hosts": listen_addresses, "uid": run_as_uid})
            command = module_command("meshnet.testbed.resolver", config)
            self.applications[name] = self._stack.enter_context(start(name, command, self.topology[namespace]))

    def _close_connections(self) -> None:
        for connection in self.open_connections.values():
            connection.close()


def sidecar_settings(run: Run) -> Settings:
    """Return sidecar settings that match the variant's rules, with any overrides from the scenario applied."""
    variant = run.variant
    sidecar = run.variant.sidecar
    if variant.spec is not None:
        settings = settings_from_spec(variant.spec)
    elif variant.rules is not None:
        settings = Settings(inbound_mode=variant.rules.mode, inbound_mark=variant.rules.mark, families=(4,))
    else:
        settings = Settings()
    identity = {key: number for key, number in (("uid", sidecar.uid), ("gid", sidecar.gid)) if number is not None}
    keeps_source = settings.original_source if sidecar.original_source is None else sidecar.original_source
    if sidecar.connect_to is not None:
        ports = tuple(PortRange(app_port.port, app_port.port) for app_port in sidecar.declared)
        settings = replace(
            settings, connect_to=sidecar.connect_to, loopback_ports=ports if sidecar.connect_to == "loopback" else ()
        )
    return replace(settings, original_source=keeps_source, **identity, **SIDECAR_OVERRIDES)
