"""The plugin on this node as others than the runtime see it: its entry, and whether it works."""

from __future__ import annotations

from meshnet.cni.config import read_config, read_object
from meshnet.cni.conflist import entry_of, members
from meshnet.cni.kubernetes import own_account
from meshnet.cni.networks import network_in
from meshnet.cni.node_files import PROGRAM, read_text
from meshnet.cni.protocol import NEWEST
from meshnet.kernel.run import run
from meshnet.model.errors import CniError, MeshnetError, NotReady, SpecError, ToolError
from meshnet.spec.dialects.texts import parse_yaml
from meshnet.spec.jsontext import encode
from meshnet.spec.load import load_body

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.cni.config import Config
    from meshnet.cni.places import Places

STATUS_VERSION = "1.1.0"
"""The version of the specification that STATUS came with."""


def read_entry(text: str, name: str) -> dict[str, Any]:
    """Return a text's configuration for the plugin. SpecError if the plugin would refuse it, and with it every pod."""
    try:
        found = read_object(text.encode())
        judged = {"cniVersion": NEWEST, "name": "any", **found}
        if isinstance(found.get("kubernetes"), dict):
            judged["kubernetes"] = {"kubeconfig": "/any", **found["kubernetes"]}
        read_config("ADD", judged)
    except CniError as error:
        raise SpecError([f"{name}: {error}"]) from None
    load_body(found.get("interception") or {}, f"{name}: interception")
    return found


def read_interception(text: str, name: str) -> dict[str, Any]:
    """Return the fields of a spec in YAML or JSON. SpecError."""
    found: dict[str, Any] = parse_yaml(text, name, "spec", typed=True)
    load_body(found, f"{name}: interception")
    return found


def installed_config(places: Places) -> Config:
    """Return the plugin's configuration in the network that has it. ToolError."""
    folder = path = places.network_folder
    try:
        path = f"{folder}/{network_in(folder, places.network).file}"
        text = read_text(path)
        entry = entry_of(text)
        if entry is None:
            raise ToolError(f"{path} doesn't use {PROGRAM}", hint="meshnet cni install")
        keys = members(text)
        given: dict[str, Any] = {key: keys[key].data for key in ("name", "cniVersion") if key in keys}
        return read_config("ADD", {"cniVersion": NEWEST, **entry, **given})
    except NotReady as error:
        why = str(error) if path == folder else f"{path}: {error}"
        raise ToolError(f"no network uses {PROGRAM}: {why}", hint="meshnet cni install") from None


def access_of(config: Config, root: str) -> str:
    """Return the path of this pod's own account, or outside of a pod that of the plugin's kubeconfig. ToolError."""
    if account := own_account():
        return account
    if not config.kubeconfig:
        hint = "add kubernetes.kubeconfig to the entry"
        raise ToolError("the plugin's entry on the node has no kubeconfig", hint=hint)
    return f"{root}{config.kubeconfig}"


def why_not_ready(places: Places) -> str:
    """Return why the node can't run pods yet, or nothing. The plugin itself is asked, with the node's own tools."""
    try:
        asked = {**installed_config(places).raw, "cniVersion": STATUS_VERSION}
        argv = [*(["chroot", places.root] if places.root else []), f"{places.binaries}/{PROGRAM}"]
        ran = run(argv, text=encode(asked), env={"CNI_COMMAND": "STATUS", "CNI_PATH": places.binaries}, timeout=20)
    except (MeshnetError, OSError) as error:
        return str(error)
    if ran.ok:
        return ""
    return f"the plugin says on the node: {ran.out.strip() or ran.err.strip() or f'it ended with {ran.code}'}"
