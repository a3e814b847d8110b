"""The programs that start once per pod load no heavy package. ``make bench`` measures how long they take."""

import ast
import json
import sys
from contextlib import closing
from pathlib import Path

import pytest

from meshnet.core.kernel import links
from tests.cni.api import FakeApi, injected_pod
from tests.running import output_of, run_command
from tests.scratch import scratch as scratch

ROOT = Path(__file__).resolve().parents[2]
HEAVY = {"asyncio", "click", "dataclasses", "dns", "h11", "inspect", "iptc", "jinja2", "logging", "pyroute2", "scapy"}
HEAVY |= {"difflib", "subprocess", "yaml"}


def imported_packages(*arguments, **options):
    return {name.partition(".")[0] for name in imported_modules(*arguments, **options)}


def imported_modules(module, *arguments, prefix=(), **options):
    script = f"import sys; sys.path.append({str(ROOT)!r}); from {module} import run; run()"
    argv = (*prefix, sys.executable, "-I", "-S", "-X", "importtime", "-c", script, *arguments)
    result = run_command(argv, check=True, **options)
    modules = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert "meshnet" in modules
    return modules


@pytest.fixture
def name(scratch):
    namespace = scratch()
    links.bring_up(namespace, "lo")
    return namespace.ref.text


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["istio", "meshnet"])
@pytest.mark.parametrize("mode", ["REDIRECT", "TPROXY"])
def test_init_container(name, profile, mode):
    arguments = ("-m", mode, "-i", "*", "-b", "*", "-d", "15090,15021,15020", "--dual-stack", "--profile", profile)
    for _ in ("first run", "second run"):
        assert not imported_packages("meshnet.init.main", *arguments, prefix=("ip", "netns", "exec", name)) & HEAVY


@pytest.mark.slow
def test_plugin(name, tmp_path):
    config = {"cniVersion": "1.1.0", "name": "net", "type": "meshnet-cni", "interception": {}}
    config |= {"prevResult": {"cniVersion": "1.1.0", "ips": [{"address": "10.77.0.2/24"}]}}
    config |= {"stateDir": str(tmp_path / "state"), "logFile": str(tmp_path / "log")}
    for command in ("VERSION", "ADD", "CHECK", "DEL"):
        env = {"CNI_COMMAND": command, "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0"}
        env["CNI_NETNS"] = f"/run/netns/{name}"
        assert not imported_packages("meshnet.cni.plugin.entry", env=env, input=json.dumps(config)) & HEAVY


@pytest.mark.slow
def test_a_second_pod_gets_the_same_rules_without_a_spec(scratch, tmp_path):
    config = {"cniVersion": "1.1.0", "name": "net"}
    config |= {"prevResult": {"cniVersion": "1.1.0"}, "stateDir": str(tmp_path), "logFile": str(tmp_path / "log")}
    compiled = []
    for pod in (scratch(), scratch()):
        links.bring_up(pod, "lo")
        env = {"CNI_CONTAINERID": str(pod.inode), "CNI_IFNAME": "eth0", "CNI_NETNS": f"/run/netns/{pod.ref.text}"}
        config["interception"] = {"inbound": {"mode": "tproxy"}}
        for command in ("ADD", "CHECK"):  # CHECK fails if the rules differ from what it compiles
            options = {"env": env | {"CNI_COMMAND": command}, "input": json.dumps(config)}
            compiled.append("meshnet.core.model.spec" in imported_modules("meshnet.cni.plugin.entry", **options))
    assert compiled == [True, True, False, True]


@pytest.mark.parametrize("command", ["ADD", "CHECK", "DEL"])
def test_a_pod_outside_the_mesh_loads_no_code_for_rules(tmp_path, command):
    with closing(FakeApi()) as api:
        pod = injected_pod()
        del pod["metadata"]["annotations"]
        api.put(pod)
        config = {"cniVersion": "1.1.0", "name": "net", "kubernetes": {"kubeconfig": api.kubeconfig(tmp_path)}}
        config |= {"stateDir": str(tmp_path / "state"), "logFile": str(tmp_path / "log")}
        env = {"CNI_COMMAND": command, "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0", "CNI_NETNS": "/missing"}
        env["CNI_ARGS"] = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web"
        modules = imported_modules("meshnet.cni.plugin.entry", env=env, input=json.dumps(config))
    assert not modules & {"meshnet.core.reconciler", "meshnet.core.model.plan", "meshnet.core.model.spec"}


def test_the_api_client():
    script = "import sys, meshnet.cni.kubernetes; print(*sys.modules)"
    loaded = output_of((sys.executable, "-S", "-c", script), cwd=ROOT).split()
    assert "ssl" in loaded and not {*HEAVY, "email", "http", "urllib"}.intersection(loaded)


@pytest.mark.slow
def test_a_session_in_a_user_namespace_imports_nothing():
    script = "import sys, meshnet.core.reconciler.session, meshnet.cni.plugin.preload; print(*sys.modules)"
    loaded = set(output_of((sys.executable, "-c", script)).split())
    packages = tuple(f"meshnet.core.{name}." for name in ("compiler", "kernel", "reconciler", "render", "rules"))
    files = [ROOT / f"{name.replace('.', '/')}.py" for name in loaded if name.startswith(packages)]
    trees = [ast.parse(file.read_text()) for file in files if file.exists()]
    functions = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    imports = [node for function in functions for node in ast.walk(function) if isinstance(node, ast.ImportFrom)]
    names = {name for node in imports for name in (node.module, *(f"{node.module}.{one.name}" for one in node.names))}
    late = {name for name in names - loaded if (ROOT / f"{name.replace('.', '/')}.py").exists()}
    # No pod has a spec that needs these.
    for_hosts = {
        f"meshnet.core.kernel.{name}"
        for name in ("container_senders", "netlink.attached", "netlink.reply_links", "netfilter.input_rules")
    }
    assert late - for_hosts == {"meshnet.core.kernel.libiptc.xtables_legacy", "meshnet.core.reconciler.counters"}
