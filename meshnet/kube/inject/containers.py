"""The containers, volumes and annotations that inject adds to a pod."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from meshnet.cni.install.manifests import init_container
from meshnet.cni.plugin.spec_annotation import SPEC_ANNOTATION, parse_spec_annotation
from meshnet.core.model.errors import UsageError
from meshnet.core.model.names import SIDECAR_ID
from meshnet.core.model.spec import ALL, NODE, Inbound, Spec
from meshnet.core.spec.dialects.istio_annotations import INIT_SPEC_ANNOTATION as INIT_SPEC_ANNOTATION
from meshnet.core.spec.document import to_brief_document
from meshnet.kube.inject.envoy_status import ENVOY_ADMIN_PORT as ENVOY_ADMIN_PORT
from meshnet.kube.inject.envoy_status import READY_PATH, add_status
from meshnet.kube.inject.envoy_status import READY_PORT as READY_PORT
from meshnet.kube.inject.rule_check import UNCHECKED, choose_port
from meshnet.kube.objects import PROXY_CONTAINER, Object
from meshnet.proxy.envoy.bootstrap import EnvoyOptions, build_bootstrap
from meshnet.proxy.runtime.capabilities import required_capabilities
from meshnet.proxy.runtime.rule_check import PORT_VARIABLE
from meshnet.proxy.settings import settings_from_spec

DEFAULT_SPEC = Spec(inbound=Inbound(exclude_sources=(NODE,)))
INIT_CONTAINER = "meshnet-init"
SPEC_VOLUME = "meshnet-spec"
SPEC_DIRECTORY = "/etc/meshnet"
SPEC_FILE = "spec.json"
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
"""For a proxy that stands for the pod's rules. A hook isn't enough: the kubelet can go on although it has failed."""
RULES_PROBE = {"httpGet": {"path": READY_PATH, "port": READY_PORT}, "timeoutSeconds": 5}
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
    """The containers, volumes and annotations that inject adds to a pod.

    ``ports`` are those that the proxy listens on. ``record`` has further entries for meshnet/injected.
    """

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
    require_no_lookups(spec)
    annotation = SPEC_ANNOTATION if cni else INIT_SPEC_ANNOTATION
    text = _spec_json(spec)
    if cni:
        parse_spec_annotation(text)
    # Each further container delays the pod by a second. A proxy that needs no NET_ADMIN must not get it, though.
    proxy_loads_rules = not cni and not envoy and "NET_ADMIN" in _capabilities(spec)
    steps = "apply+sidecar" if proxy_loads_rules else "sidecar"
    check_port = choose_port(spec, is_envoy=bool(envoy)) if cni else None
    if envoy:
        proxy = _envoy(spec, envoy_image, envoy, check_port)
    else:
        proxy = _embedded(spec, image, steps, limits or {}, check_port)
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
    else:
        proxy["startupProbe"] = STARTUP_PROBE
    if check_port is not None:
        _require_rules(proxy)
        ports = (*ports, spec.inbound.port.first)
    if envoy:
        ports = (*ports, ENVOY_ADMIN_PORT)
    warnings = (UNCHECKED,) if cni and check_port is None else ()
    return Additions(spec, {annotation: text}, containers, volumes, tuple(dict.fromkeys(ports)), warnings)


def require_no_lookups(spec: Spec) -> None:
    """Raise UsageError if a spec has names that only the application's container could look up."""
    if spec.outbound.user_names or spec.outbound.cgroups != ALL:
        message = "user names and cgroups would be looked up outside the application's container"
        raise UsageError(message, "use numeric ids in outbound.users, and remove outbound.cgroups")


def _require_rules(proxy: Object) -> None:
    """Keep the pod from starting, and later from being ready, while its rules are missing."""
    proxy["startupProbe"] = RULES_PROBE | {"periodSeconds": 1, "failureThreshold": 120}
    proxy["readinessProbe"] = RULES_PROBE | {"periodSeconds": 2, "failureThreshold": 2}
    proxy["terminationMessagePolicy"] = "FallbackToLogsOnError"  # `kubectl describe` then shows the reason


def _command(steps: str, *options: str, check_port: int | None = None) -> list[str]:
    script = f'command -v meshnet-pod >/dev/null && exec meshnet-pod {steps} "$@"; {PLAIN_COMMANDS[steps]}'
    if check_port is not None:  # an earlier release's image would refuse an option
        script = f"export {PORT_VARIABLE}={check_port}; {script}"
    return ["sh", "-c", script, "sh", f"{SPEC_DIRECTORY}/{SPEC_FILE}", *options]


def _merged(proxy: Object, init: Object) -> Object:
    """Return the proxy's container with what loading the rules needs. The proxy drops it before it listens."""
    added = (name for container in (init, proxy) for name in container["securityContext"]["capabilities"]["add"])
    security = proxy["securityContext"] | {"capabilities": {"drop": ["ALL"], "add": list(dict.fromkeys(added))}}
    from_init = {key: init[key] for key in ("volumeMounts", "env") if key in init}
    return proxy | {"securityContext": security, "startupProbe": STARTUP_PROBE} | from_init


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


def _embedded(spec: Spec, image: str, steps: str, limits: Mapping[str, str], check_port: int | None) -> Object:
    capabilities = _capabilities(spec)
    uid, gid = _ids(spec)
    if capabilities:  # only root gets what `add` lists, so the proxy starts as root and changes its ids itself
        uid = 0
        gid = 0
        capabilities = [*capabilities, "SETUID", "SETGID"]
    command = _command(steps, f"--ready-port={READY_PORT}", check_port=check_port)
    command += [f"--{name}={text}" for name, text in limits.items()]
    return _sidecar(image, command, _security(uid, gid, capabilities)) | {
        "lifecycle": {"postStart": {"exec": {"command": list(WAIT_FOR_PROXY)}}},  # later containers wait for it
        "volumeMounts": [_spec_mount()],
    }


def _envoy(spec: Spec, image: str, options: EnvoyOptions, check_port: int | None) -> Object:
    capabilities = _capabilities(spec)
    uid, gid = _ids(spec)
    if capabilities and not (spec.sidecar.gids or 0 in spec.sidecar.uids):
        raise UsageError(
            f"Envoy has to stay root for {capabilities[0]}, so the rules can know it only by its group",
            "add a group to sidecar.gids in the spec",
        )
    bootstrap = build_bootstrap(options)
    add_status(bootstrap, spec, options.settings, check_port)
    config = json.dumps(bootstrap, separators=(",", ":")).replace("$", "$$")  # the kubelet would expand $(NAME)
    # Without --concurrency, Envoy starts a thread for each of the node's cores.
    command = ["envoy", "--disable-hot-restart", "--concurrency", "2", "--config-yaml", config]
    return _sidecar(image, command, _security(0 if capabilities else uid, gid, capabilities))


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
