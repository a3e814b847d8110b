"""What each deprecated flag does, in terms of today's options."""

import json
import tempfile
from collections.abc import Callable
from typing import Any

import click

import meshnet
from meshnet.cni.kubernetes import SERVICE_ACCOUNT_DIR, Api, in_cluster_account_dir
from meshnet.cni.plugin.limits import Deadline
from meshnet.core.model.errors import NotReady
from meshnet.core.spec.dump import to_document
from meshnet.core.spec.load import load_data
from meshnet.host.user_files import as_interception

Options = dict[str, Any]

# What the old manifests granted to the agent's account, beyond reading pods.
WRITE_PERMISSIONS = (("patch", "pods"), ("delete", "pods"), ("patch", "nodes"))
API_TIMEOUT_SECONDS = 5.0
ACCOUNT_HINT = "use `cni watch --daemon-set NAMESPACE/NAME`, as the output of `meshnet cni manifests` does"


def _carries(command: Any, header: str, options: Options) -> Any:
    if options["address_header"] not in ("nothing", header):
        raise meshnet.UsageError("--carries conflicts with --address-header", hint="use only --address-header")
    return command(**options | {"address_header": header})


def _dials(command: Any, target: str, options: Options) -> Any:
    """Run the command on a copy of the spec that has ``inbound.connectTo``, so that the spec's checks apply."""
    if options.get("print_envoyfilter"):  # the flag never affected an EnvoyFilter
        return command(**options)
    spec = as_interception(options["spec"])
    document = to_document(spec)
    inbound = document["inbound"]
    inbound["connectTo"] = target
    if target == "loopback" and spec.inbound.active:
        # Envoy forwarded only its declared ports to localhost.
        inbound["ports"] = [*options.get("http", ()), *options.get("tcp", ())] or inbound["ports"]
        if inbound["ports"] == "*":
            raise meshnet.UsageError(
                '--dials loopback with inbound.ports set to "*" would expose every localhost-only service',
                hint="set `inbound.connectTo: loopback` in the spec, and list the application's ports in inbound.ports",
            )
    load_data(document, f"--dials {target}: spec")  # report conflicts under a name that the user knows
    with tempfile.TemporaryFile("w") as file:  # unnamed, so that a killed `meshnet sidecar` leaves nothing
        json.dump(document, file)
        file.flush()
        return command(**options | {"spec": f"/proc/self/fd/{file.fileno()}"})


def _service_account(command: Any, _: bool, options: Options) -> Any:
    """Give the plugin this pod's own token, unless that token allows changes to the cluster."""
    if options.get("daemon_set"):
        raise meshnet.UsageError("--service-account conflicts with --daemon-set", hint="use only --daemon-set")
    if permission := "patch nodes (for --remove-taint)" if options.get("taint") else _write_permission():
        raise meshnet.UsageError(
            f"--service-account would store a token on the node that can {permission}", hint=ACCOUNT_HINT
        )
    return command(**options, service_account_dir=SERVICE_ACCOUNT_DIR)


def _write_permission() -> str:
    """Return one of WRITE_PERMISSIONS that this pod's token has, or "". Raises CniError if the API doesn't tell."""
    if not (account := in_cluster_account_dir()):
        raise NotReady("--service-account works only in a pod that has a service account")
    with Deadline("checking the permissions of the service account", API_TIMEOUT_SECONDS):
        return next((" ".join(pair) for pair in WRITE_PERMISSIONS if Api(account).is_allowed(*pair)), "")


def _uninstall_at_end(command: Any, _: bool, options: Options) -> Any:
    if options["daemon_set"]:
        raise meshnet.UsageError(
            "--uninstall-at-end with --daemon-set would let pods start without rules during every upgrade",
            hint="use only --daemon-set, which uninstalls the plugin when the DaemonSet is deleted",
        )
    command(**options)
    context: Any = click.get_current_context()
    paths = {name: options[name] for name in ("profile", "binaries", "networks", "root")}
    return context.invoke(context.parent.command.commands["uninstall"], **paths)


HANDLERS: dict[str, Callable[[Any, Any, Options], Any]] = {
    "--carries": _carries,
    "--dials": _dials,
    "--service-account": _service_account,
    "--uninstall-at-end": _uninstall_at_end,
}
