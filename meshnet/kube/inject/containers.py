"""The containers, volumes and annotations that inject adds to a pod."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from meshnet.cni.install.manifests import init_container
from meshnet.cni.plugin.spec_annotation import SPEC_ANNOTATION, parse_spec_annotation
from meshnet.kube.objects import PROXY_CONTAINER, Object
from meshnet.model.errors import UsageError
from meshnet.model.names import SIDECAR_ID
from meshnet.model.spec import ALL, NODE, Inbound, Spec
from meshnet.sidecar.capabilities import required_capabilities
from meshnet.sidecar.config import settings_from_spec
from meshnet.sidecar.envoy import TYPE_URL_PREFIX, EnvoyOptions, build_bootstrap
from meshnet.sidecar.envoy_clusters import build_cluster
from meshnet.sidecar.origin import Endpoint
from meshnet.spec.dialects.istio_annotations import INIT_SPEC_ANNOTATION as INIT_SPEC_ANNOTATION
from meshnet.spec.document import to_brief_document

DEFAULT_SPEC = Spec(inbound=Inbound(exclude_sources=(NODE,)))
INIT_CONTAINER = "meshnet-init"
SPEC_VOLUME, SPEC_DIRECTORY, SPEC_FILE = "meshnet-spec", "/etc/meshnet", "spec.json"
READY_PORT, ENVOY_ADMIN_PORT = 15021, 15000
MAX_ID = (1 << 31) - 1
MAX_SPEC_BYTES = 120_000
"""Kubernetes allows 256 KiB of annotations, and `kubectl apply` keeps a second copy in them."""

LIVENESS_PROBE = {
    "httpGet": {"path": "/healthz", "port": READY_PORT},  # the kernel accepts a tcpSocket probe for a stuck process
    "periodSeconds": 5,
    "timeoutSeconds": 5,
    "failureThreshold": 3,
    "terminationGracePeriodSeconds": 2,  # a stuck proxy can't drain
}
ENVOY_START_SECONDS = 45
"""Without a hook or a start-up probe, the liveness probe would kill an Envoy that starts slowly on a busy node."""
STARTUP_PROBE = {"tcpSocket": {"port": READY_PORT}, "periodSeconds": 1, "failureThreshold": 120}
WAIT_SCRIPT = f"""\
import os, socket, sys, time
end = time.monotonic() + 120
while socket.socket().connect_ex(('127.0.0.1', {READY_PORT})):
    if time.monotonic() > end: sys.exit('{PROXY_CONTAINER} is not listening')
    time.sleep(0.02)
if sys.argv[1:]: os.execvp(sys.argv[1], sys.argv[1:])
"""
WAIT_FOR_PROXY = ("python3", "-ISc", WAIT_SCRIPT)
"""Waits for the proxy, then runs its arguments. The kubelet would notice a start-up probe's success a second later.

It is inline so that it works with every release's image.
"""
PLAIN_COMMANDS = {
    "apply": 'exec meshnet apply "$1"',
    "sidecar": 'exec meshnet sidecar "$@"',
    "apply+sidecar": 'meshnet apply "$1" && exec meshnet sidecar "$@"',
}
"""What the steps of meshnet-pod mean, for the image of 0.2.0, which lacks that program."""


@dataclass(frozen=True, slots=True)
class Additions:
    """``ports`` are those that the proxy listens on. ``record`` has further entries for meshnet/injected."""

    spec: Spec
    annotations: dict[str, str]
    containers: list[Object]
    volumes: list[Object]
    ports: tuple[int, ...]
    warnings: tuple[str, ...] = ()
    record: Object = field(default_factory=dict)

    def additions_for(self, _pod: Object, _bare_pod: Object, _annotations: Object, /) -> Additions:
        """These additions are a plan that treats all pods alike."""
        return self


def build_additions(
    spec: Spec,
    image: str,
    *,
    cni: bool = False,
    envoy_image: str = "",
    envoy: EnvoyOptions | None = None,
    limits: Mapping[str, str] | None = None,
) -> Additions:
    """Return additions without resources. Raises UsageError or SpecError if the pod couldn't start with this spec."""
    ports = _proxy_ports(spec)
    if spec.outbound.user_names or spec.outbound.cgroups != ALL:
        message = "user names and cgroups would be looked up outside the application's container"
        raise UsageError(message, "use numeric ids in outbound.users, and remove outbound.cgroups")
    annotation, text = SPEC_ANNOTATION if cni else INIT_SPEC_ANNOTATION, _spec_json(spec)
    if cni:
        parse_spec_annotation(text)
    # Each further container delays the pod by a second. A proxy that needs no NET_ADMIN must not get it, though.
    proxy_loads_rules = not cni and not envoy and "NET_ADMIN" in _capabilities(spec)
    steps = "apply+sidecar" if proxy_loads_rules else "sidecar"
    proxy = _envoy(spec, envoy_image, envoy) if envoy else _embedded(spec, image, steps, limits or {})
    containers = [proxy]
    volumes = []
    if not cni or not envoy:
        item = {"path": SPEC_FILE, "fieldRef": {"fieldPath": f"metadata.annotations['{annotation}']"}}
        volumes.append({"name": SPEC_VOLUME, "downwardAPI": {"items": [item]}})
    if not cni:
        fragment = init_container(image, [], needs_node_ips=spec.inbound.excludes_node)["spec"]
        (init,) = fragment["initContainers"]
        init["command"] = _command("apply")
        init["volumeMounts"].append(_spec_mount())
        del init["resources"]
        volumes += fragment["volumes"]
        if proxy_loads_rules:
            containers = [_merged(proxy, init)]
        elif envoy:  # its image may have no program for a hook, so the init container waits for it
            init["command"] = [*WAIT_FOR_PROXY, *init["command"]]
            proxy["livenessProbe"] = LIVENESS_PROBE | {"initialDelaySeconds": ENVOY_START_SECONDS}
            containers.append(init)
        else:
            containers.insert(0, init)
    elif envoy:
        proxy["startupProbe"] = STARTUP_PROBE
    return Additions(spec, {annotation: text}, containers, volumes, (*ports, *[ENVOY_ADMIN_PORT] * bool(envoy)))


def _command(steps: str, *options: str) -> list[str]:
    script = f'command -v meshnet-pod >/dev/null && exec meshnet-pod {steps} "$@"; {PLAIN_COMMANDS[steps]}'
    return ["sh", "-c", script, "sh", f"{SPEC_DIRECTORY}/{SPEC_FILE}", *options]


def _merged(proxy: Object, init: Object) -> Object:
    """Return the proxy's container with what loading the rules needs. The proxy drops it before it listens."""
    added = (name for container in (init, proxy) for name in container["securityContext"]["capabilities"]["add"])
    security = proxy["securityContext"] | {"capabilities": {"drop": ["ALL"], "add": list(dict.fromkeys(added))}}
    return proxy | {"securityContext": security} | {key: init[key] for key in ("volumeMounts", "env") if key in init}


def _proxy_ports(spec: Spec) -> tuple[int, ...]:
    settings = settings_from_spec(spec)
    ports = sorted(settings.listener_ports)
    if not ports and not settings.udp_listener_ports:
        raise UsageError("the spec sends no traffic to a proxy", "set inbound.mode or outbound.mode")
    if READY_PORT in ports:
        raise UsageError(f"port {READY_PORT} is needed for the proxy's probes", "choose other ports in the spec")
    return (*ports, READY_PORT)


def _spec_json(spec: Spec) -> str:
    """Return the spec without the fields that have their default value."""
    text = json.dumps(to_brief_document(spec), separators=(",", ":"))
    if len(text) > MAX_SPEC_BYTES:
        raise UsageError(f"the spec is too large for an annotation ({len(text)} bytes)", "shorten its lists")
    return text


def _capabilities(spec: Spec) -> list[str]:
    return [name.removeprefix("CAP_") for name in required_capabilities(settings_from_spec(spec))]


def _security(uid: int, gid: int, capabilities: list[str]) -> Object:
    if max(uid, gid) > MAX_ID:
        raise UsageError(f"Kubernetes allows no id above {MAX_ID}", "change sidecar.uids and sidecar.gids in the spec")
    return {
        "runAsUser": uid,
        "runAsGroup": gid,
        "runAsNonRoot": uid != 0,
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"], **({"add": capabilities} if capabilities else {})},
        "seccompProfile": {"type": "RuntimeDefault"},
    }


def _ids(spec: Spec) -> tuple[int, int]:
    return next(iter(spec.sidecar.uids), SIDECAR_ID), next(iter(spec.sidecar.gids), SIDECAR_ID)


def _embedded(spec: Spec, image: str, steps: str, limits: Mapping[str, str]) -> Object:
    capabilities, (uid, gid) = _capabilities(spec), _ids(spec)
    if capabilities:  # only root gets what `add` lists, so the proxy starts as root and changes its ids itself
        uid, gid, capabilities = 0, 0, [*capabilities, "SETUID", "SETGID"]
    command = _command(steps, f"--ready-port={READY_PORT}")
    command += [f"--{name}={text}" for name, text in limits.items()]
    return _sidecar(image, command, _security(uid, gid, capabilities)) | {
        "lifecycle": {"postStart": {"exec": {"command": list(WAIT_FOR_PROXY)}}},  # later containers wait for it
        "volumeMounts": [_spec_mount()],
    }


def _envoy(spec: Spec, image: str, options: EnvoyOptions) -> Object:
    capabilities, (uid, gid) = _capabilities(spec), _ids(spec)
    if capabilities and not (spec.sidecar.gids or 0 in spec.sidecar.uids):
        raise UsageError(
            f"Envoy has to stay root for {capabilities[0]}, so the rules can know it only by its group",
            "add a group to sidecar.gids in the spec",
        )
    bootstrap = build_bootstrap(options)
    bootstrap["static_resources"]["listeners"].append(_status_listener(spec))
    admin = build_cluster("admin", options.settings, Endpoint("127.0.0.1", ENVOY_ADMIN_PORT))
    bootstrap["static_resources"]["clusters"].append(admin)
    config = json.dumps(bootstrap, separators=(",", ":")).replace("$", "$$")  # the kubelet would expand $(NAME)
    # Without --concurrency, Envoy starts a thread for each of the node's cores.
    command = ["envoy", "--disable-hot-restart", "--concurrency", "2", "--config-yaml", config]
    return _sidecar(image, command, _security(0 if capabilities else uid, gid, capabilities))


def _status_listener(spec: Spec) -> Object:
    """The admin interface would do for probes and metrics, but then anyone could stop Envoy."""
    scrape = {"path": "/metrics", "headers": [{"name": ":method", "string_match": {"exact": "GET"}}]}
    routes = [
        {"match": scrape, "route": {"cluster": "admin", "prefix_rewrite": "/stats/prometheus"}},
        {"match": {"prefix": "/"}, "direct_response": {"status": 200}},
    ]
    router = {"@type": TYPE_URL_PREFIX + "extensions.filters.http.router.v3.Router"}
    config = {
        "@type": TYPE_URL_PREFIX + "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "ready",
        "common_http_protocol_options": {"idle_timeout": "5s"},
        "request_headers_timeout": "5s",
        "route_config": {"virtual_hosts": [{"name": "ready", "domains": ["*"], "routes": routes}]},
        "http_filters": [{"name": "envoy.filters.http.router", "typed_config": router}],
    }
    manager = {"name": "envoy.filters.network.http_connection_manager", "typed_config": config}
    address: Object = {"address": "0.0.0.0"} if spec.families == (4,) else {"address": "::", "ipv4_compat": True}  # noqa: S104
    return {
        "name": "ready",
        "address": {"socket_address": address | {"port_value": READY_PORT}},
        "ignore_global_conn_limit": True,
        "filter_chains": [{"filters": [manager]}],
    }


def _sidecar(image: str, command: list[str], security: Object) -> Object:
    return {
        "name": PROXY_CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "restartPolicy": "Always",
        "command": command,
        "ports": [{"name": "meshnet-metrics", "containerPort": READY_PORT}],
        "livenessProbe": LIVENESS_PROBE,
        "securityContext": security,
    }


def _spec_mount() -> Object:
    return {"name": SPEC_VOLUME, "mountPath": SPEC_DIRECTORY, "readOnly": True}
