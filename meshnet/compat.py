"""Deprecated names that keep working. Tables map the old name to today's. See docs/reference/upgrading.md.

These aliases are defined beside today's names instead: ``Answered`` for ``CallResult``, ``spec_of_pod`` for
``spec_from_pod``, ``sidecar.known`` for ``has_identity``, ``interfaces.capturing`` for ``all_guests``, and
``passthrough.of`` for ``for_family``. The metric ``meshnet_cni_pods`` is now
``count by (state) (meshnet_cni_pod_captured)``.

To move or rename a module:

1. Move the module and its tests with ``git mv``, and update the imports.
2. If a release had the module, add it to ``MODULES`` in ``compat.py``, so that its old path still imports. A package
   that moves as a whole is one row in ``MOVED_PACKAGES``. Update the entries that led to the old path, and list a
   package that is gone in ``PACKAGES``. A renamed class keeps its old name as an alias in its module.
3. Run ``make lint``, ``tests/unit/test_moved_modules.py`` and ``tests/compat/``, which checks the surface of every
   release.

To upgrade from a build older than 0.1.0, apply ``meshnet cni manifests`` again, set ``removeRulesOnDelete`` if running
containers can leave a CNI network, and move your own rules out of meshnet's nftables table. These changes since that
build have no alias:

- ``trace --follow -o json`` prints an object for each packet, with the former list in ``rules``.
- ``trace`` exits with 1 if nothing listens on the proxy's port.
- ``doctor`` exits with 1 for warnings only with ``--strict``, and finds unreachable rules only with ``--thorough``.
- The demo's client is 10.244.9.20, and many titles that key the outcomes of ``lab run -o json`` are reworded.
- ``cni install`` needs ``--network`` for podman and nerdctl, and giving ``--netns`` twice is an error.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:  # few callers need importlib
    from importlib.machinery import ModuleSpec

# command: {flag: what to use instead}
FLAGS = {
    "envoy": {"--dials": "inbound.connectTo in the spec", "--carries": "--address-header"},
    "sidecar": {"--dials": "inbound.connectTo in the spec"},
    "cni install": {"--service-account": "cni watch --daemon-set"},
    "cni watch": {"--service-account": "--daemon-set", "--uninstall-at-end": "--daemon-set"},
}

# command: {earlier spelling: today's}. The option declares both, and help shows only today's.
RENAMED_FLAGS = {
    "envoy": {"--connections": "--max-connections"},
    "explain": {"--src": "--from", "--dst": "--to"},
    "lab run": {"--at-once": "--parallel"},
    "remove": {"--patience": "--timeout"},
    "trace": {"--src": "--from", "--dst": "--to"},
    "status": {"--spec": "--name"},
    "up": {"--print": "--print-spec"},
}

_PATH = {"disposition": "result"}
_RULE = {"place": "location"}
_PACKET = {
    key: f"packet.{key}" for key in ("src", "dst", "sport", "dport", "proto", "iface", "uid", "gid", "groups", "state")
}

# command: {key that holds the object or a list of them, or "" for the whole document: {old key: today's key}}
JSON_KEYS: dict[str, dict[str, dict[str, str]]] = {
    "compile": {"": {"aside": "ignored"}},
    "explain": {
        "": {**_PATH, "sentence": "summary"},
        "steps": _PATH,
        "hops": _RULE,
        "cases": {"because": "reason", "call": "connection"},
    },
    "compare": {
        "families": {"kinds": "packet_classes"},
        "difference": {
            "what": "aspect",
            "more": "assumptions",
            "way": "packet.direction",
            "sender_mark": "packet.mark",
            **_PACKET,
        },
        "a": _PATH,
        "b": _PATH,
        "hops": _RULE,
    },
    "doctor": {
        "findings": {"what": "summary", "where": "culprit", "why": "details", "taken_by": "shadowed_by", "next": "fix"},
        "culprit": _RULE,
        "shadowed_by": _RULE,
        "steps": _PATH,
        "hops": _RULE,
    },
    "trace": {"": _PATH},
    "verify": {"probes": {"seen": "observed", "because": "spec_field"}},
    "demo": {"rows": {"seen": "measured", "through_sidecar": "proxied_requests"}},
    "lab": {
        "": {"left_out": "skipped", "places": "hosts"},
        "scenarios": {"rows": "runs", "cure": "fix", "why_not": "skip_reason"},
        "runs": {"trouble": "error", "tracked": "conntrack", "left_out": "omitted"},
        "arrows": {"at": "time_ms", "wrong": "problem"},
    },
    "sidecar": {"stats": {"full_refused": "limit_refused"}},
    "meshnet-init": {"families": {"said": "message"}},
}

# Attributes of the objects that the pytest fixtures return.
CALL_ATTRIBUTES = {"who": "answered_by", "saw": "app_sees", "arrows": "packets"}
PACKET_ATTRIBUTES = {"at": "time_ms", "wrong": "problem"}
NAMESPACE_ATTRIBUTES = {"where": "ref"}

# old key or attribute: {today's value: its value under the old name}
VALUES = {"disposition": {"redirected": "captured"}, "call": {"pod": "own"}, "who": {"failed": "nobody"}}

# The states that the meshnet_cni_pods metric lists even if no pod is in them.
POD_STATES = ("captured", "drifted", "repaired", "labelled", "deleted", "unknown")

ADDRESS_NAMES = {"pod-guests": "guest-gateway"}
SCENARIO_NAMES = {"second-card": "second-interface"}
SCENARIO_KEYS = {
    "file": {"cure": "fix"},
    "with": {"second-card": "secondInterface", "third-pod": "thirdPod"},
    "sidecar": {"dials": "connectTo", "carries": "addressHeader", "keeps": "originalSource"},
    "application": {"behind": "trustedHeader"},
    "step": {
        "say": "name",
        "sees": "expect",
        "from": "origin",
        "to": "target",
        "by": "transport",
        "held": "connection",
        "source-port": "sourcePort",
    },
}
SCENARIO_ACTIONS = {
    "call": "request",
    "hold": "open",
    "ask": "reuse",
    "stray": "out-of-window",
    "dns": "dns",
    "ports": "share-source-port",
    "apply": "apply",
    "remove": "remove",
    "pin": "keep-conntrack",
    "members": "start-ensemble",
}

# old package: today's package, with all modules that ``MODULES`` doesn't list
MOVED_PACKAGES = {
    "compiler": "core.compiler",
    "host.supervisor": "service.supervisor",
    "host.warnings": "checks",
    "host.watch": "service.watch",
    "kernel": "core.kernel",
    "model": "core.model",
    "observe": "diagnosis.observe",
    "readers": "simulate.readers",
    "reconciler": "core.reconciler",
    "render": "core.render",
    "rules": "core.rules",
    "spec": "core.spec",
    "testbed": "lab.testbed",
}

# (old package, today's package): modules. A renamed one is written as old=new.
MODULES = {
    ("api", "checks"): "mark_conflicts notrack_conflicts other_rules tunnels warnings",
    ("api.verify_stages", "judge"): "earlier_pods=written",
    ("api", "host"): "connections=connection_notices",
    ("cli", "cli.commands"): "cni compare completion confirm demo doctor envoy explain inject lab namespace=apply "
    "program=compile run sidecar status systemd trace unwrap verify watch",
    ("cli", "init"): "init=main init_flags=flags",
    ("cni", "cni.agent"): "daemon_set evictions metrics plugin_account repair repair_loop watcher",
    ("cni", "cni.install"): "agents conflist installer manifests networks node node_files paths",
    ("cni", "cni.plugin"): "attachments child cleanup config delete entry errors id_map limits log pod_netns podinfo "
    "readiness result selection verbs",
    ("diagnosis", "diagnosis.compare"): "comparison outcome_hosts=simulated_host",
    ("diagnosis", "diagnosis.doctor"): "examine finding=report",
    ("diagnosis", "diagnosis.doctor.findings"): "tunnels",
    ("diagnosis", "diagnosis.doctor.map"): "traffic_map",
    ("diagnosis", "diagnosis.explain"): "explanation picture prediction relay=whole_connection scenario=scenario_file",
    ("diagnosis.checks", "diagnosis.doctor.checks"): "connections=conntrack_size lost_rules marks stale_cgroup "
    "two_backends unreachable_rule",
    ("diagnosis.observe", "judge"): "lost_rules pod_state",
    ("diagnosis.observe.agreement", "judge"): "changed_facts judge=answer packets pod_rules references",
    ("diagnosis.paths", "diagnosis.conversations"): "answers assumed=assumed_network captures=capture_rules "
    "evidence=symptoms proxy=proxy_model questions system",
    ("diagnosis.paths", "diagnosis.doctor.findings"): "backends=backend_ports causes caveats escapes omissions "
    "selection severity verdict=collect",
    ("diagnosis.paths", "diagnosis.doctor.fixes"): "cures=keep_address edits=commands fixes=propose harm=side_effects "
    "remedies=choose",
    ("diagnosis.paths", "diagnosis.doctor.map"): "container_report=container_ports mapping=from_survey "
    "published=published_ports survey",
    ("host", "judge"): "losses",
    ("host", "service"): "spec_set",
    ("host.supervisor", "host"): "stored_facts unwrap_containers",
    ("host.warnings", "checks"): "this_host=table",
    ("host.warnings", "host"): "inputs=combined_specs",
    ("host.watch", "host"): "lock=locks reapply",
    ("keeper", "host"): "lock=locks restore=reapply",
    ("keeper", "service.supervisor"): "unwrap unwrap_rules",
    ("keeper", "service.watch"): "check=repair folder=spec_folder follow=container_restarts lists=list_files log "
    "pace=schedule relevance=event_filter survey=readings watcher=loop worker=forked_job",
    ("kernel", "core.kernel.libiptc"): "legacy_child legacy_entry legacy_options xtables_legacy",
    ("kernel", "core.kernel.netfilter"): "detect ipsets nft nft_table tracing xtables",
    ("kernel", "core.kernel.netlink"): "conntrack routes rtnetlink sockets",
    ("kernel", "core.kernel.process"): "container_files locks mounts run tasks userns",
    ("lab", "lab.diagram"): "arrows legs=host_arrows packets",
    ("lab", "lab.interactive"): "host_trial keeper=background trial",
    ("lab", "lab.loading"): "catalog conformance loader old_format user_file",
    ("lab", "lab.report"): "outcomes page picture",
    ("lab", "lab.runs"): "balancer evidence hosts=host_roles predict record runner steps zookeeper",
    ("lab", "lab.testbed"): "application capture certificate client installed launch process resolver servers topology",
    ("model", "core.model.observed"): "containers host=network inbound_listener sockets symptom traffic",
    ("observe", "judge"): "lost_rules",
    ("observe", "host"): "address_list facts files=user_files",
    ("probe", "diagnosis.observe"): "envoy_admin host",
    ("probe", "probe.cases"): "captures clash conditions flows layout samples subject",
    ("probe", "probe.checks"): "settings=interface_settings",
    ("probe", "probe.first_packets"): "live=by_tracing verify=with_listeners verify_traced=traced_batches",
    ("probe", "probe.traffic"): "cgroup_socket client craft frames sink testbed=network",
    ("proxy.dns", "proxy.dns"): "forward=channels",
    ("proxy.egress", "core.model"): "packed_domains",
    ("proxy.egress", "proxy.egress"): "queries=lookups",
    ("core.reconciler.conntrack", "core.reconciler.conntrack"): "first_seal=older",
    ("reconciler", "api"): "compiled=compile_result",
    ("reconciler", "checks"): "container_warnings=containers host_warnings=table lockout loops_and_leaks "
    "spec_warnings=any_host",
    ("reconciler", "core.reconciler"): "host=kernel_access needs=requirements",
    ("reconciler", "core.reconciler.conntrack"): "connections=affected zones",
    ("reconciler", "core.reconciler.kernel_support"): "modules=fallback",
    ("reconciler", "diagnosis.observe"): "active_rules",
    ("reconciler", "host"): "applied=applied_specs changes=change_results drain probe_counts read_status=status "
    "situation=combined_specs status=status_report store store_format unconfirmed=confirm watchdog=confirm_watchdog",
    ("rules", "core.rules.iptables"): "iptables_rule listing saved",
    ("rules", "core.rules.nftables"): "nft_rule nft_ruleset",
    ("rules.pasted", "simulate.readers"): "commands dumps lines nft_json prefixes=log_prefixes prose reader=paste "
    "sections",
    ("rules.pasted", "simulate.readers.tools"): "ipsets",
    ("rules.pasted.shell", "simulate.readers.shell"): "arithmetic builtins conditions control dialects expansion "
    "interpreter output parser programs redirections scanner state tree",
    ("rules.pasted.tools", "simulate.readers.tools"): "firewall ipsets iptables_arguments iptables_limits nft_objects "
    "nft_script xtables",
    ("sandbox", "core.model"): "hostname",
    ("sandbox", "proxy"): "receive",
    ("sandbox", "proxy.dns"): "dns=server lookup names=synthetic_addresses",
    ("sandbox", "proxy.policy"): "access",
    ("sandbox", "proxy.tcp"): "bridge late_refusal",
    ("sandbox", "proxy.udp"): "datagrams=forwarder",
    ("sandbox", "proxy.upstream"): "http_tunnel plain_http socks_tunnel tls_tunnel upstream=connect",
    ("sandbox", "proxy.wire"): "dns_message tls",
    ("sandbox", "sandbox"): "service",
    ("sandbox", "sandbox.launch"): "enter error_json interface isolation java_store rules seccomp supervisor "
    "transparent trust",
    ("sandbox.gateway", "core.model"): "proxy_address",
    ("sandbox.gateway", "proxy"): "connect=gateway receive",
    ("sandbox.gateway", "proxy.dns"): "dns=server lookup names=synthetic_addresses",
    ("sandbox.gateway", "proxy.tcp"): "bridge hello_filter late_refusal",
    ("sandbox.gateway", "proxy.udp"): "datagrams=forwarder",
    ("sandbox.gateway", "proxy.upstream"): "http_tunnel plain_http socks_tunnel tls_tunnel upstream=connect",
    ("sandbox.gateway", "sandbox"): "drain=pending_uploads service",
    ("sandbox.policy", "proxy.policy"): "access file rule_warnings",
    ("sidecar", "proxy"): "__main__ config=settings host=host_plan ledger limited_log listener local_addresses "
    "origin=original_destination poller record=connection_log spec_warnings=ignored_settings",
    ("sidecar", "proxy.envoy"): "envoy=bootstrap envoy_clusters=clusters envoy_filters=filters envoy_log=access_log "
    "envoy_udp=udp_listeners envoy_warnings=unsupported envoyfilter=istio_filter",
    ("sidecar", "proxy.runtime"): "abandoned=abandoned_namespace capabilities limits metrics pod=pod_settings "
    "privilege process=launch readiness",
    ("sidecar", "proxy.tcp"): "acceptor buffers client_address connections connector liveness peers proxy=server relay "
    "request_filter splice stream_filter tcp=tcp_socket upstream=dial",
    ("sidecar", "proxy.wire"): "forwarded_for proxy_header",
    ("sidecar.udp", "proxy.udp"): "conntrack flows proxy=server relay sockets upstream=dial",
    ("sidecar.unwrap", "proxy.unwrap"): "addresses config=settings datagrams framing streams worker",
    ("simulate", "simulate.search"): "compare=same_packets hosts=network_variants interception=same_interception merge "
    "outcomes=same_connections reach=unreachable region senders space traced watched watched_routing",
    ("simulate", "simulate.stack"): "conntrack nat route_table routing sockets",
    ("wire", "core.model"): "hostname",
    ("wire", "proxy.wire"): "dns_message forwarded_for http proxy_header socks tls",
}

# A package that is gone: the module that has the names which it offered itself, if any.
PACKAGES = {
    "diagnosis.checks": "",
    "diagnosis.observe.agreement": "",
    "diagnosis.paths": "",
    "keeper": "",
    "rules.pasted": "simulate.readers",
    "rules.pasted.shell": "",
    "rules.pasted.tools": "",
    "sandbox.gateway": "proxy.gateway",
    "sandbox.policy": "proxy.policy.file",
    "sidecar": "",
    "sidecar.udp": "",
    "sidecar.unwrap": "",
    "wire": "",
}


def moved_modules() -> dict[str, str]:
    """Return today's full name for each old full name in ``MODULES``."""
    return {
        f"meshnet.{old}.{entry.partition('=')[0]}": f"meshnet.{new}.{entry.rpartition('=')[2]}"
        for (old, new), entries in MODULES.items()
        for entry in entries.split()
    }


def current_name(name: str) -> str | None:
    """Return today's full name for a module's old one, or None if neither it nor its package has moved."""
    if target := moved_modules().get(name):
        return target
    for old, new in MOVED_PACKAGES.items():
        if f"{name}.".startswith(f"meshnet.{old}."):
            return name.replace(f"meshnet.{old}", f"meshnet.{new}", 1)
    return None


class MovedModules:
    """An import hook for the old paths in the tables above. Python asks it after its own finders fail.

    An old module is today's module itself. An old package is a stand-in without a folder, because Python would load
    the files of a folder a second time.
    """

    def find_spec(self, name: str, _path: object, _target: object = None, /) -> ModuleSpec | None:
        from importlib.machinery import ModuleSpec
        from importlib.util import find_spec

        if (package := name.removeprefix("meshnet.")) in PACKAGES:
            target = PACKAGES[package] and f"meshnet.{PACKAGES[package]}"
            return ModuleSpec(name, cast("Any", self), loader_state=target, is_package=True)
        if not (current := current_name(name)) or not (spec := find_spec(current)):
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(name, cast("Any", self), loader_state=current, is_package=is_package)

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: Any) -> None:
        from importlib import import_module

        target = module.__spec__.loader_state
        if not hasattr(module, "__path__"):
            sys.modules[module.__name__] = import_module(target)
        elif target:
            module.__getattr__ = _names_of(target, module.__name__)

    def get_code(self, name: str) -> Any:
        """Return the code that ``python -m`` runs for an old path."""
        from importlib.util import find_spec

        spec = cast("Any", find_spec(current_name(name) or name))
        return spec.loader.get_code(spec.name)


def _names_of(module: str, old_package: str) -> Callable[[str], Any]:
    def get_name(name: str) -> Any:
        from importlib import import_module

        if name == "__all__":
            return [key for key in vars(import_module(module)) if not key.startswith("_")]
        if name.startswith("_") or f"{old_package}.{name}" in moved_modules():
            raise AttributeError(f"module {old_package!r} has no attribute {name!r}")
        return getattr(import_module(module), name)

    return get_name


def former_module(package: str, module: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` of a package that used to be one module, whose names are now in ``module``.

    ``module`` is a full name, or that of a module in the package.
    """

    def get_name(name: str) -> Any:
        from importlib import import_module
        from importlib.machinery import PathFinder

        if name.startswith("_") or PathFinder.find_spec(name, sys.modules[package].__path__):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")  # Python then imports the submodule
        return getattr(import_module(module if "." in module else f"{package}.{module}"), name)

    return get_name


def with_old_keys(command: str, data: Any, parent_key: str = "") -> Any:
    """Return a command's JSON data with its deprecated keys added. Existing keys keep their values."""
    if command not in JSON_KEYS:
        return data
    if isinstance(data, list | tuple):
        return [with_old_keys(command, element, parent_key) for element in data]
    if not isinstance(data, dict):
        return data
    # An empty key, such as the name of a lab run, must not be taken for the whole document.
    result = {key: with_old_keys(command, value, key or "-") for key, value in data.items()}
    for old, path in JSON_KEYS[command].get(parent_key, {}).items():
        holder, _, key = path.rpartition(".")
        source = result.get(holder, {}) if holder else result
        if key in source:
            result.setdefault(old, _old_value(old, source[key]))
    return result


def add_old_attributes(cls: type, attributes: dict[str, str]) -> None:
    def alias(old: str, new: str) -> property:
        return property(lambda self: _old_value(old, getattr(self, new)), doc=f"Deprecated: use ``{new}``.")

    for old, new in attributes.items():
        setattr(cls, old, alias(old, new))


def add_old_arguments(cls: Any, attributes: dict[str, str]) -> None:
    """Make a class's constructor take the old names of its fields, with their old values."""
    from functools import wraps

    initialise = cls.__init__

    @wraps(initialise)
    def with_old_arguments(self: object, *args: Any, **kwargs: Any) -> None:
        renamed = {new: _new_value(old, kwargs.pop(old)) for old, new in attributes.items() if old in kwargs}
        initialise(self, *args, **kwargs, **renamed)

    cls.__init__ = with_old_arguments


def _new_value(name: str, value: Any) -> Any:
    return next((new for new, old in VALUES.get(name, {}).items() if old == value), value)


def _old_value(name: str, value: Any) -> Any:
    return VALUES[name].get(value, value) if name in VALUES else value


class Responder(str):
    """A result of ``Pod.who_answers`` that also equals its old spelling, because tests compare it with either."""

    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return other in (str(self), _old_value("who", str(self)))

    def __ne__(self, other: object) -> bool:
        return not self == other
