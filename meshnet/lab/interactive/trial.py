"""Choose what ``meshnet lab up`` starts, for a spec or a scenario, and the commands to try in it."""

import shlex
from dataclasses import replace as with_fields
from pathlib import Path

from meshnet.core.compiler.intent.roles import acting_captures
from meshnet.core.compiler.pipeline import translate
from meshnet.core.kernel.host_facts import with_users
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.spec import Routing
from meshnet.core.model.value import replace
from meshnet.lab.interactive import host_trial, pod_trial
from meshnet.lab.loading import catalog
from meshnet.lab.scenario import Application, ApplicationKind, Scenario, Sidecar, SidecarKind, Step, Use, Variant
from meshnet.lab.testbed.services import Services
from meshnet.lab.testbed.topology import ADDRESSES, POD_MAC, Layout, address, host_with, is_free_interface_name

FRONT_PORT = 80
BACKEND_PORT = 8080
CLIENT_STEP = Step("client")


def use_of(spec: AnySpec) -> Use:
    if isinstance(spec, HostSpec):
        acting = [rule for rule in spec.rules if rule.action != "direct"]
        if not acting and (spec.routing.return_path or spec.routing.reply_via):
            return "front-proxy"
        return "gateway" if any(rule.senders.names_arriving for rule in acting) else "service"
    outbound = spec.outbound
    if (spec.routing.return_path or spec.routing.reply_via) and not spec.intercepts_anything:
        return "front-proxy"
    if outbound.active and not spec.inbound.active and any(map(is_free_interface_name, spec.interfaces.all_guests)):
        return "gateway"
    if outbound.active and (outbound.users != "*" or outbound.cgroups != "*"):
        return "service"
    return "udp" if spec.inbound.udp_active else "sidecar"


def scenario_for_spec(spec: AnySpec, proxy: SidecarKind, application: ApplicationKind) -> Scenario:
    """Return a scenario with one variant, in which the spec does its job. Raises UsageError for an unfit proxy."""
    use = use_of(spec)
    if use != "front-proxy" and proxy not in ("envoy", "embedded", *(("haproxy", "squid") if use == "gateway" else ())):
        raise UsageError(f"the lab cannot run {proxy} for this spec", hint="use --sidecar envoy or embedded")
    if use == "front-proxy":
        try:
            variant, layout = _front_proxy(spec, Sidecar(proxy, front_port=FRONT_PORT), application)
        except InvalidValue as error:
            raise UsageError(f"the {proxy} proxy cannot be a front proxy", hint="use --sidecar nginx") from error
        return Scenario("up", "", "", "", (variant,), layout, use=use)
    if isinstance(spec, HostSpec):
        return _host_scenario(spec, proxy, application)
    variant = pod_trial.fit_variant(spec, use, proxy, application)
    return Scenario("up", "", "", "", (variant,), pod_trial.fit_layout(spec, use), use=use)


def _host_scenario(spec: HostSpec, proxy: SidecarKind, application: ApplicationKind) -> Scenario:
    spec = host_trial.with_lab_interfaces(spec)
    intent = translate((spec,), with_users(Facts(), spec))
    layout = host_trial.fit_layout(intent)
    steps = host_trial.fit_steps(intent, layout) or (CLIENT_STEP,)
    has_proxy = any(capture.is_proxied for capture in acting_captures(intent))
    variant = Variant(
        spec=replace(spec, routing=Routing(return_path=spec.routing.return_path)),  # it has no front proxy elsewhere
        sidecar=Sidecar(proxy if has_proxy else "none"),
        application=Application(application),
        steps=steps,
    )
    return Scenario("up", "", "", "", (variant,), layout, use=use_of(spec))


def _front_proxy(spec: AnySpec, proxy: Sidecar, application: ApplicationKind) -> tuple[Variant, Layout]:
    routing = spec.routing
    if not routing.reply_via:
        local = Application(application, (BACKEND_PORT,), "loopback")
        return Variant(spec=spec, sidecar=proxy, application=local, steps=(CLIENT_STEP,)), Layout()
    addresses = tuple(parse_cidr(ADDRESSES["pod"][address.family]) for address in routing.reply_via)
    routing = replace(routing, reply_via=addresses, reply_macs=(POD_MAC,) if routing.reply_macs else ())
    variant = Variant(
        spec=replace(spec, routing=Routing(return_path=True)),
        backend_spec=replace(spec, routing=routing),
        sidecar=proxy,
        application=Application(application, (routing.reply_ports[0].first,), "backend"),
        steps=(CLIENT_STEP,),
    )
    return variant, Layout("node", backend=True)


def find_variant(reference: str) -> Scenario:
    """Return the scenario for ``NAME`` or ``NAME/VARIANT``, with only that variant. The default is the fix.

    ``NAME`` may be the path of a file.
    Raises UsageError for an unknown name, and UnsupportedError if the scenario cannot run on this machine.
    """
    name, _, variant_name = reference.partition("/")
    if Path(reference).is_file():
        name = reference
        variant_name = ""
    elif Path(reference).parent.is_file():
        name, _, variant_name = reference.rpartition("/")
    elif reference.endswith((".yaml", ".yml")):  # so that the error names the missing file
        name = reference
    (scenario,), _ = catalog.select_scenarios([name])
    variants = {variant.name: variant for variant in scenario.variants}
    if variant_name and variant_name not in variants:
        names = ", ".join(repr(name) for name in variants if name)
        raise UsageError(
            f"scenario {name} has no variant {variant_name!r}", hint=f"use one of {names}" if names else ""
        )
    variant = variants.get(variant_name or scenario.fix_variant, scenario.variants[0])
    return with_fields(scenario, variants=(variant,))


def commands_to_try(variant: Variant, prefix: str, services: Services | None) -> list[str]:
    """Return a shell command for each request of a variant, over IPv4 if it runs there."""
    return list(labelled_commands(variant, prefix, services))


def labelled_commands(variant: Variant, prefix: str, services: Services | None) -> dict[str, str]:
    """Return the same commands, each with the label of its step."""
    commands = {}
    for step in variant.steps:
        if step.do not in ("request", "client-port") or step.tls != "none":
            continue
        argv = _client_command(variant, step)
        if step.uid is not None:
            argv = ["setpriv", f"--reuid={step.uid}", f"--regid={step.uid}", "--clear-groups", *argv]
        if step.cgroup and services is not None:
            procs = shlex.quote(str(services.root / step.cgroup / "cgroup.procs"))
            argv = ["sh", "-c", f"echo 0 >{procs} && {shlex.join(argv)}"]
        shell = ["meshnet", "lab", "shell", f"--prefix={prefix}", host_with(step.origin), "--"]
        commands[shlex.join([*shell, *argv])] = step.label
    return commands


def _client_command(variant: Variant, step: Step) -> list[str]:
    family = step.family or variant.families[0]
    host = address(step.target, family)
    if step.transport == "udp":
        return ["bash", "-c", f"exec 3<>/dev/udp/{host}/{step.port}; echo >&3; timeout 4 head -n1 <&3"]
    options = ["--interface", step.bound_address] if step.bound_address else []
    if variant.interception and step.target == "pod":
        options += pod_trial.balancer_options(variant.interception, step, family)
    authority = host if family == 4 else f"[{host}]"
    if step.port != 80:
        authority += f":{step.port}"
    path = "peer" if step.do == "request" else "port"
    return ["curl", "-s", *options, f"http://{authority}/{path}"]
