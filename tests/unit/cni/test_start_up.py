"""Limits the modules that the plugin imports, since it is started for every pod."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

VERSION_MODULES = {
    "cni",
    "cni.entry",
    "cni.limits",
    "cni.protocol",
    "model",
    "model.errors",
    "model.value",
    "spec",
    "spec.jsontext",
}
DEL_MODULES = {"cni.attachments", "cni.config", "cni.delete", "cni.log"}
_ADD = """
cni.attachments cni.config cni.id_map cni.log cni.podinfo cni.errors cni.result cni.selection
cni.verbs cni.pod_netns
compiler compiler.draft compiler.passes compiler.common compiler.pipeline
kernel kernel.container_files kernel.detect kernel.facts kernel.ipsets kernel.locks kernel.netlink kernel.netns
kernel.nft_table kernel.routes kernel.rtnetlink kernel.run kernel.tasks kernel.userns
kernel.xtables
model.cidr model.errors model.facts model.hooks model.marks model.names model.plan model.ports
model.routing model.spec model.text
reconciler reconciler.apply reconciler.host reconciler.observe reconciler.reconcile reconciler.session
render render.iptables render.plan
rules rules.fields rules.match rules.program rules.parsing
rules.extensions rules.extensions.addresses rules.extensions.connmark rules.extensions.conntrack
rules.extensions.interfaces rules.extensions.mark rules.extensions.nat rules.extensions.owner
rules.extensions.ports rules.extensions.protocol rules.extensions.sockets rules.extensions.tcp_flags
rules.extensions.tproxy rules.extensions.track rules.extensions.verdicts
spec.check spec.decode spec.dump spec.fields spec.load spec.nodes spec.problem spec.scalars
"""
ADD_MODULES = set(_ADD.split())
"""meshnet modules besides ``VERSION_MODULES`` and the passes. Each addition slows down the start of every pod."""

STDLIB_MODULES = {"ctypes", "errno", "fcntl", "select", "struct", "types"}
"""Standard library modules that ADD imports, apart from `os` and the interpreter's start-up modules.

ctypes is needed because Python 3.11 has no os.setns.
"""

SCRIPT = """
import os, sys
bare = set(sys.modules)
sys.path.insert(0, sys.argv[1])
from meshnet.cni import entry
code, answer = entry.handle_request(os.environ, lambda: sys.argv[2].encode())
print(code, answer)
print(*set(sys.modules) - bare)
"""


def run_plugin(environment: dict[str, str], text: str) -> tuple[str, set[str]]:
    """Run the plugin in a new interpreter and return (exit code and reply, imported modules)."""
    argv = (sys.executable, "-I", "-S", "-c", SCRIPT, str(ROOT), text)
    stdout = subprocess.run(argv, env=environment, capture_output=True, text=True, check=True).stdout
    reply, _, modules = stdout.strip().rpartition("\n")
    return reply, {name for name in modules.split() if not name.startswith("_frozen")}


def meshnet_modules(modules: set[str]) -> set[str]:
    return {name.removeprefix("meshnet.") for name in modules if name.startswith("meshnet.")}


def external_packages(modules: set[str]) -> set[str]:
    packages = {name.partition(".")[0] for name in modules}
    return {name for name in packages if name != "meshnet" and not name.startswith("_")}


def test_version_loads_next_to_nothing() -> None:
    reply, modules = run_plugin({"CNI_COMMAND": "VERSION"}, "{}")
    assert reply.startswith("0 ")
    assert meshnet_modules(modules) == VERSION_MODULES
    assert not external_packages(modules)


def test_del_loads_next_to_nothing(tmp_path: Path) -> None:
    """DEL only removes a file, and the runtime cannot delete the pod until it finishes."""
    environment = {"CNI_COMMAND": "DEL", "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0", "CNI_NETNS": "/none"}
    text = f'{{"cniVersion": "1.1.0", "name": "net", "stateDir": "{tmp_path}", "logFile": "{tmp_path}/log"}}'
    reply, modules = run_plugin(environment, text)
    assert reply == "0 "
    assert meshnet_modules(modules) == VERSION_MODULES | DEL_MODULES
    assert not external_packages(modules)


def test_add_imports_only_the_listed_modules(tmp_path: Path) -> None:
    """Covers ADD up to opening the namespace. The kernel tests cover the imports after that."""
    environment = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0", "CNI_NETNS": "/none"}
    text = (
        '{"cniVersion": "1.1.0", "name": "net", "interception": {}, "prevResult": {}, '
        f'"stateDir": "{tmp_path}", "logFile": "{tmp_path}/log"}}'
    )
    reply, modules = run_plugin(environment, text)
    assert '"code": 3' in reply
    assert meshnet_modules(modules) <= VERSION_MODULES | ADD_MODULES
    assert external_packages(modules) <= STDLIB_MODULES
