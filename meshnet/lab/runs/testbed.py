"""The namespaces, rules and servers for one run of a scenario variant."""

from __future__ import annotations

import contextlib
import json
from typing import Any

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter.xtables import Xtables
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, parse_cidr
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import DNS_PROXY_PORT
from meshnet.core.model.ports import PortRange
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.lab.diagram.host_arrows import BACKEND_INTERFACE
from meshnet.lab.raw_rules import adds_own_addresses, load_rules, tool_inputs
from meshnet.lab.runs import host_roles
from meshnet.lab.runs.balancer import start_balancer
from meshnet.lab.runs.evidence import Snapshot, matched_rules, take_snapshot
from meshnet.lab.runs.service_address import add_services
from meshnet.lab.scenario import Run, Step
from meshnet.lab.spec_defaults import declared_ports, lab_facts
from meshnet.lab.testbed import proxies, redis, servers
from meshnet.lab.testbed.capture import Capture, Frame
from meshnet.lab.testbed.client import HttpConnection
from meshnet.lab.testbed.network import kernel_families, usable
from meshnet.lab.testbed.process import Child, start, start_application
from meshnet.lab.testbed.servers import Counts
from meshnet.lab.testbed.services import Services
from meshnet.lab.testbed.topology import (
    ADDRESSES,
    POD_MAC,
    Topology,
    address,
    addresses_of,
    host_with,
    is_outside_address,
)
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
            self._start_other_servers()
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
        """Return the namespace that has an address, or a name such as "client" or "pod-second"."""
        return self.topology[host_with(name)]

    def apply(self, pod: str = "pod") -> None:
        """Install the variant's spec or raw rules in a pod."""
        if self.variant.spec is not None:
            with self._session(pod) as session:
                containers = host_roles.lab_containers(self.variant.spec, self.run.scenario.layout)
                session.facts = replace(lab_facts(self.variant.spec, session.facts), containers=containers)
                session.apply(host_roles.with_lab_cgroups(self.variant.spec, self.services))
        elif self.variant.rules is not None:
            with self.topology[pod].entered():
                load_rules(self.variant.rules.text, self.run.backend, self.family)
            for key, number in tool_inputs(self.variant.rules).sysctls.items():
                links.write_sysctl(self.topology[pod], key, number)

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
        sidecars = {f"sidecar in {name}": sidecar.log for name, sidecar in self.sidecars.items()}
        return {**sidecars, **{name: child.stderr for name, child in self.applications.items()}}

    def settings(self) -> Settings:
        """Return the settings of the run's sidecar."""
        return sidecar_settings(self.run)

    def _session(self, pod: str) -> Session:
        return Session(self.topology[pod].fd_ref, self.run.backend)

    def _start_capture(self) -> None:
        layout = self.run.scenario.layout
        interfaces = ["eth0", "lo", "eth1"] if layout.second_interface else ["eth0", "lo"]
        if layout.guest:
            interfaces.append(layout.guest_interface)
        self._capture = self._stack.enter_context(Capture(self.topology.pod, tuple(interfaces)))
        if layout.backend:
            self._backend_capture = self._stack.enter_context(Capture(self.topology["backend"], ("eth0",)))

    def _configure_network(self) -> None:
        """Set up the sysctls, policy routing, other rules and addresses that the variant needs."""
        rules = self.variant.rules
        pod = self.topology.pod
        if rules is not None:
            links.write_sysctl(pod, "net/ipv4/conf/eth0/route_localnet", int(rules.route_localnet))
            if rules.policy_routing:
                links.add_local_route(pod, "0.0.0.0/0", table=133, mark=1337)
            if self.family == 6 and not adds_own_addresses(
                rules
            ):  # unlike 127.0.0.6, this address isn't local by default
                links.add_address(pod, "lo", f"{address('passthrough', 6)}/128")
        for key, number in self.variant.sysctls:
            links.write_sysctl(pod, key, number)
        self._add_addresses()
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

    def _add_addresses(self) -> None:
        """Add the Services, and the addresses outside the lab, that the steps use."""
        steps = self.variant.steps
        hosts = [step.origin for step in steps] + [step.target for step in steps if not step.is_to_service]
        for host in filter(is_outside_address, hosts):
            self.topology.add_outside(parse_cidr(host))
        for network in self.variant.remote_networks:
            self.topology.add_outside(network)
        add_services(self.topology, steps)

    def _start_applications(self) -> None:
        """Start the application on its ports, in the pod, the guest or the backend host."""
        application = self.variant.application
        namespace = self.topology[application.host]
        addresses = ADDRESSES.get(application.listens)
        uid = application.uid
        if application.kind == "echo":
            hosts = list(usable(addresses or proxies.WILDCARD).values())
            udp_hosts = hosts if self.variant.sends_datagrams else []
            ports = application.ports
            child = start_application(namespace, ports=ports, uid=uid, gid=uid, hosts=hosts, udp_hosts=udp_hosts)
            self._add_server(f"application on {', '.join(map(str, ports))}", child)
            return
        settings = self.settings()
        for port in application.ports:
            if application.kind == "nginx":
                child = servers.start_nginx(
                    namespace,
                    port=port,
                    uid=uid,
                    gid=uid,
                    families=self.topology.families,
                    trusted_header=application.trusted_header,
                    trusted=(settings.passthrough4, settings.passthrough6, *ADDRESSES["loopback"].values()),
                    hosts=addresses or servers.ANY_HOST,
                )
            else:
                child = redis.start_redis(namespace, port=port, uid=uid)
            self._add_server(f"application on {port}", child)

    def _start_other_servers(self) -> None:
        """Start the load balancer, and an echo server on each other host that a step connects to."""
        for host in self.topology.namespaces.keys() - {*self.pods, self.variant.application.host}:
            steps = [step for step in self.variant.steps if step.needs_server and step.server_host == host]
            ports = {port for step in steps for port in step.server_ports}
            if host == "second-pod" and self.variant.balancer != "none":
                self._start_balancers(ports or {80})
            elif steps:
                self._start_echo_server(host, ports, steps)

    def _start_balancers(self, ports: set[int]) -> None:
        target = address("pod", self.family)
        for port in ports:
            balancer = start_balancer(self.topology["second-pod"], target, self.variant.balancer, port)
            self._add_server("balancer" if port == 80 else f"balancer on {port}", balancer)

    def _start_echo_server(self, host: str, ports: set[int], steps: list[Step]) -> None:
        name = f"application in {host}"
        if host == "client":
            name = "application outside"
            ports = ports.union(self.variant.remote_ports)
        # A UDP socket on the wildcard address would answer from the host's main address.
        udp_hosts = _target_addresses([step for step in steps if step.transport == "udp"])
        self._add_server(name, start_application(self.topology[host], ports=sorted(ports), udp_hosts=sorted(udp_hosts)))

    def _add_server(self, name: str, child: Child) -> None:
        self.applications[name] = self._stack.enter_context(child)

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
                declared_ports(self.settings(), self.variant.application.ports, sidecar.declared),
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
        spec = self.variant.interception
        proxy_port = spec.dns.port if spec else DNS_PROXY_PORT
        queries = [step for step in self.variant.steps if step.do == "dns" and step.server_host == "client"]
        upstream_addresses = sorted({*usable(ADDRESSES["resolver"]).values(), *_target_addresses(queries)})
        for name, namespace, port, listen_addresses, run_as_uid in (
            ("dns-proxy", "pod", proxy_port, list(usable(ADDRESSES["loopback"]).values()), sidecar_uid),
            ("upstream", "client", 53, upstream_addresses, None),
        ):
            config = json.dumps({"name": name, "port": port, "hosts": listen_addresses, "uid": run_as_uid})
            command = module_command("meshnet.lab.testbed.resolver", config)
            self._add_server(name, start(name, command, self.topology[namespace]))

    def _close_connections(self) -> None:
        for connection in self.open_connections.values():
            connection.close()


def _target_addresses(steps: list[Step]) -> set[str]:
    return {host for step in steps for host in usable(addresses_of(step.target)).values()}


def sidecar_settings(run: Run) -> Settings:
    """Return sidecar settings that match the variant's rules, with any overrides from the scenario applied."""
    variant = run.variant
    sidecar = run.variant.sidecar
    if isinstance(variant.spec, HostSpec) and (sidecar.front_port or sidecar.kind == "none"):
        settings = Settings()  # no rule has to send traffic to a proxy
    elif variant.spec is not None:
        settings = settings_from_spec(variant.spec)
    elif variant.interception is not None:
        settings = settings_from_spec(variant.interception, (run.family,))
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
