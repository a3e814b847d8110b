"""The namespaces, rules and servers for one run of a scenario variant."""

from __future__ import annotations

import contextlib
import json
from typing import Any

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter.xtables import Xtables
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.ports import PortRange
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.lab.diagram.host_arrows import BACKEND_INTERFACE
from meshnet.lab.raw_rules import load_rules
from meshnet.lab.runs import host_roles
from meshnet.lab.runs.balancer import start_balancer
from meshnet.lab.runs.evidence import Snapshot, matched_rules, take_snapshot
from meshnet.lab.scenario import Run
from meshnet.lab.testbed import proxies, redis, servers
from meshnet.lab.testbed.capture import Capture, Frame
from meshnet.lab.testbed.client import HttpConnection
from meshnet.lab.testbed.network import kernel_families, usable
from meshnet.lab.testbed.process import Child, start, start_application
from meshnet.lab.testbed.servers import Counts
from meshnet.lab.testbed.services import Services
from meshnet.lab.testbed.topology import ADDRESSES, POD_MAC, Topology, address
from meshnet.proxy.envoy.bootstrap import EnvoyOptions
from meshnet.proxy.runtime.launch import module_command
from meshnet.proxy.settings import Settings, settings_from_spec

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
        self.services: Services | None = None
        self.proxied_steps: set[str] = set()
        self._capture: Capture | None = None
        self._backend_capture: Capture | None = None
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
            if self._capture_enabled:
                self._start_capture()
            if self.variant.cgroups:
                self.services = self._stack.enter_context(Services(self.variant.cgroups))
            self._configure_network()
            for pod in self.pods:
                if self.variant.applied:  # otherwise, a later step applies the rules
                    self.apply(pod)
            if self.variant.application.kind in ("echo", "nginx", "redis"):
                self._start_applications()
            for pod in self.pods:
                with self._in_proxy_cgroup():
                    self._start_sidecar(pod)
            targets_outside_pod = ("remote", "client", "client-second")
            if any(step.target in targets_outside_pod for step in self.variant.steps):
                udp_hosts = list(usable(ADDRESSES["remote"]).values()) if self.variant.sends_datagrams else []
                for port in self.variant.remote_ports:
                    server = start_application(self.topology.client, port=port, udp_hosts=udp_hosts)
                    name = "application outside" + ("" if port == 80 else f" on {port}")
                    self.applications[name] = self._stack.enter_context(server)
            if self.variant.balancer != "none":
                target = ADDRESSES["pod"][self.family]
                balancer = start_balancer(self.topology["second-pod"], target, self.variant.balancer)
                self.applications["balancer"] = self._stack.enter_context(balancer)
            if any(step.do == "dns" for step in self.variant.steps):
                self._start_resolvers()
            self.collect_frames().clear()  # discard the packets sent during start-up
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
        """Install the variant's spec or raw rules in a pod."""
        if self.variant.spec is not None:
            # Run from the node's namespace, as the CNI plugin does, so that meshnet can find the node's addresses.
            node = self.topology.namespaces.get("node")
            with node.entered() if node else contextlib.nullcontext(), self._session(pod) as session:
                containers = host_roles.lab_containers(self.variant.spec, self.run.scenario.layout)
                session.facts = replace(session.facts, containers=containers)
                session.apply(host_roles.with_lab_cgroups(self.variant.spec, self.services))
        elif self.variant.rules is not None:
            with self.topology[pod].entered():
                load_rules(self.variant.rules.text, self.run.backend, self.family)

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
        """Return all frames captured in the pod so far, and those of the backend that bypassed the pod."""
        if self._capture is not None:
            self.frames += self._capture.drain()
        if self._backend_capture is not None:
            pod_mac = bytes.fromhex(POD_MAC.replace(":", ""))
            for frame in self._backend_capture.drain():
                if pod_mac not in (frame.data[:6], frame.data[6:12]):
                    self.frames.append(Frame(BACKEND_INTERFACE, frame.timestamp_ns, frame.is_outgoing, frame.data))
            self.frames.sort(key=lambda frame: frame.timestamp_ns)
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

    def _start_capture(self) -> None:
        layout = self.run.scenario.layout
        interfaces = ["eth0", "lo", "eth1"] if layout.second_interface else ["eth0", "lo"]
        if layout.guest and self.run.scenario.use != "sidecar":
            interfaces.append(layout.guest_interface)
        self._capture = self._stack.enter_context(Capture(self.topology.pod, tuple(interfaces)))
        if layout.backend:
            self._backend_capture = self._stack.enter_context(Capture(self.topology["backend"], ("eth0",)))

    def _configure_network(self) -> None:
        """Set up the sysctls, policy routing, other rules and service address that the variant needs."""
        rules = self.variant.rules
        pod = self.topology.pod
        if rules is not None:
            links.write_sysctl(pod, "net/ipv4/conf/eth0/route_localnet", int(rules.route_localnet))
            if rules.policy_routing:
                links.add_local_route(pod, "0.0.0.0/0", table=133, mark=1337)
            if self.family == 6:  # unlike 127.0.0.6, this address isn't local by default
                links.add_address(pod, "lo", f"{address('passthrough', 6)}/128")
        for key, number in self.variant.sysctls:
            links.write_sysctl(pod, key, number)
        if any(step.target == "service" for step in self.variant.steps):
            self._add_service()
        masquerade = self.variant.masquerade
        application = self.variant.application
        link = "eth0"
        if application.listens == "guest":
            host_roles.publish_guest_ports(pod, self.run.backend, application.ports)
            link = self.run.scenario.layout.guest_interface
        if masquerade != "none":
            host_roles.add_masquerade(pod, self.run.backend if masquerade == "same-backend" else masquerade, link)
        if self.variant.backend_spec is not None:
            with self._session("backend") as session:
                session.apply(self.variant.backend_spec)

    def _add_service(self) -> None:
        """Imitate kube-proxy on the node: DNAT the service address to the pod, and masquerade hairpin traffic."""
        for family in self.topology.families:
            pod = address("pod", family)
            service = address("service", family)
            target = f"{pod}:80" if family == 4 else f"[{pod}]:80"
            text = (
                f"*nat\n-A PREROUTING -d {service} -p tcp --dport 80 -j DNAT --to-destination {target}\n"
                f"-A POSTROUTING -s {pod} -d {pod} -j MASQUERADE\nCOMMIT\n"
            )
            with self.topology["node"].entered():
                Xtables("legacy").restore(family, text)

    def _start_applications(self) -> None:
        """Start one server for each application port, in the pod, the guest or the backend host."""
        application = self.variant.application
        namespace = self.topology[application.listens if application.listens in ("backend", "guest") else "pod"]
        addresses = ADDRESSES.get(application.listens)
        for port in application.ports:
            if application.kind == "nginx":
                sidecar_addresses = ("127.0.0.6", "::6", "127.0.0.1", "::1")
                child = servers.start_nginx(
                    namespace,
                    port=port,
                    uid=application.uid,
                    gid=application.uid,
                    families=self.topology.families,
                    trusted_header=application.trusted_header,
                    trusted=sidecar_addresses,
                    hosts=addresses or servers.ANY_HOST,
                )
            elif application.kind == "redis":
                child = redis.start_redis(namespace, port=port, uid=application.uid)
            else:
                bind_hosts = list(usable(addresses or proxies.WILDCARD).values())
                udp_hosts = bind_hosts if self.variant.sends_datagrams else []
                uid = application.uid
                child = start_application(namespace, port=port, uid=uid, gid=uid, hosts=bind_hosts, udp_hosts=udp_hosts)
            self.applications[f"application on {port}"] = self._stack.enter_context(child)

    def _in_proxy_cgroup(self) -> contextlib.AbstractContextManager[None]:
        spec = self.variant.spec
        if self.services and isinstance(spec, HostSpec) and spec.proxy.cgroups:
            return self.services.entered(spec.proxy.cgroups[0])
        return contextlib.nullcontext()

    def _start_sidecar(self, pod: str) -> None:
        """Start the variant's sidecar, if any. Both Envoy and the embedded proxy are configured with EnvoyOptions."""
        sidecar = self.variant.sidecar
        namespace = self.topology[pod]
        if sidecar.kind == "none":
            return
        if sidecar.front_port:
            proxy = proxies.start_front_proxy(
                sidecar.kind, host_roles.front_proxy(self.variant, self.settings()), namespace
            )
        elif sidecar.kind in ("envoy", "embedded"):
            config = EnvoyOptions(
                self.settings(),
                sidecar.declared,
                address_header=sidecar.address_header,
                admin=servers.ADMIN_SOCKET,
                access_log=servers.ACCESS_LOG,
                max_connections=MAX_CONNECTIONS,
                udp_addresses=tuple(usable(ADDRESSES[pod]).values()),
            )
            proxy = servers.start_proxy(
                sidecar.kind, config, namespace, require_client_certificate=sidecar.require_client_certificate
            )
        else:
            proxy = proxies.start_gateway(sidecar.kind, host_roles.gateway(self.variant, self.settings()), namespace)
        self.sidecars[pod] = self._stack.enter_context(proxy)

    def _start_resolvers(self) -> None:
        """Start two DNS servers: a stand-in for the sidecar's DNS proxy, and an upstream resolver outside the pod."""
        sidecar_uid = self.settings().uid
        upstream_addresses = list(usable(ADDRESSES["resolver"]).values())
        for name, namespace, port, listen_addresses, run_as_uid in (
            ("dns-proxy", "pod", 15053, list(usable(ADDRESSES["loopback"]).values()), sidecar_uid),
            ("upstream", "client", 53, upstream_addresses, None),
        ):
            config = json.dumps({"name": name, "port": port, "hosts": listen_addresses, "uid": run_as_uid})
            command = module_command("meshnet.lab.testbed.resolver", config)
            self.applications[name] = self._stack.enter_context(start(name, command, self.topology[namespace]))

    def _close_connections(self) -> None:
        for connection in self.open_connections.values():
            connection.close()


def sidecar_settings(run: Run) -> Settings:
    """Return sidecar settings that match the variant's rules, with any overrides from the scenario applied."""
    variant = run.variant
    sidecar = run.variant.sidecar
    if isinstance(variant.spec, HostSpec) and (sidecar.front_port or sidecar.kind == "none"):
        settings = Settings()  # no rule has to send traffic to a proxy
    elif variant.spec is not None:
        settings = settings_from_spec(variant.spec)
    elif rules := variant.rules:
        settings = Settings(
            inbound_mode=rules.mode,
            inbound_mark=rules.mark,
            families=(run.family,),
            uid=rules.proxy_id,
            gid=rules.proxy_id,
        )
    else:
        settings = Settings()
    identity = {key: number for key, number in (("uid", sidecar.uid), ("gid", sidecar.gid)) if number is not None}
    keeps_source = settings.original_source if sidecar.original_source is None else sidecar.original_source
    if sidecar.connect_to is not None:
        ports = tuple(PortRange(app_port.port, app_port.port) for app_port in sidecar.declared)
        settings = replace(
            settings, connect_to=sidecar.connect_to, loopback_ports=ports if sidecar.connect_to == "loopback" else ()
        )
    families = tuple(family for family in settings.families if family in kernel_families())
    return replace(settings, families=families, original_source=keeps_source, **identity, **SIDECAR_OVERRIDES)
