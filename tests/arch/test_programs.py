"""Only known modules start programs, and text read from a namespace is never passed to a program."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from meshnet.core.kernel import links
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.kernel.process.run import ChildProcess
from meshnet.core.reconciler.session import Session
from meshnet.host.drain import drain
from tests.netns.rigging import hostile
from tests.netns.rigging.specs import pod_spec
from tests.scratch import scratch as scratch

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.core.kernel.netns import Namespace

PACKAGE = Path(__file__).resolve().parents[2] / "meshnet"
MODULES_THAT_START_PROGRAMS = {
    "apply and remove": {
        "core/kernel/netfilter/detect.py",
        "core/kernel/netfilter/ipsets.py",
        "core/kernel/netfilter/mixed_tables.py",
        "core/kernel/netfilter/nft.py",
        "core/kernel/netfilter/xtables.py",
    },
    "other commands": {
        "cni/install/python_plugin.py",
        "cni/install/trial.py",
        "cni/install/readiness.py",
        "cni/kubeconfig.py",
        "cli/commands/lab.py",
        "core/kernel/engines.py",
        "core/kernel/systemd.py",
        "diagnosis/observe/wireguard.py",
        "host/confirm.py",
        "probe/traffic/sink.py",
        "proxy/runtime/launch.py",
        "core/kernel/netfilter/tracing.py",
    },
    "meshnet run, which starts the user's command": {
        f"sandbox/{name}.py" for name in ("python_api", "launch/supervisor", "launch/transparent")
    },
    "the lab": {f"lab/testbed/{name}.py" for name in ("certificate", "installed", "launch", "process")}
    | {
        "lab/runs/evidence.py",
        "lab/raw_rules.py",
        "lab/runs/host_roles.py",
        "lab/runs/steps.py",
        "core/kernel/netns.py",
    },
    "the kubectl plugin": {"kube/plugin/kubectl.py"},
    "the shared process runner": {"core/kernel/process/run.py"},
}
"""If you add a module here, also add a test that no text from a namespace reaches the programs it starts."""

CANARY = "zqx"


def starts_programs(path: Path) -> bool:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module == "meshnet.core.kernel.process.run":
            if {alias.name for alias in node.names} & {"run", "start"}:
                return True
        elif (isinstance(node, ast.Import) and any(alias.name == "subprocess" for alias in node.names)) or (
            isinstance(node, ast.Attribute)
            and node.attr.startswith(("exec", "posix_spawn", "popen", "system"))
            and ast.unparse(node.value) in ("os", "posix")
        ):
            return True
    return False


@pytest.mark.slow
def test_few_modules_start_programs() -> None:
    modules = {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if starts_programs(path)}
    assert modules == set().union(*MODULES_THAT_START_PROGRAMS.values())


@pytest.fixture
def program_inputs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the arguments and standard input of every program that is started."""
    texts: list[str] = []
    launch = ChildProcess.launch

    def record(process: ChildProcess, spawn: Callable[..., int], text: str = "") -> ChildProcess:
        texts.append(f"{' '.join(process.argv)}\n{text}")
        return launch(process, spawn, text)

    monkeypatch.setattr(ChildProcess, "launch", record)
    return texts


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
def test_no_text_from_a_namespace_is_given_to_a_program(
    scratch: Callable[[], Namespace], program_inputs: list[str], backend: str
) -> None:
    """A process with CAP_NET_ADMIN in a namespace can put anything into names, including line breaks."""
    namespace = scratch()
    links.add_veth(namespace, f"{CANARY}0", namespace, "far0")
    links.bring_up(namespace, f"{CANARY}0", "far0")
    hostile.add_all_objects(namespace, CANARY)
    ref = namespace_ref(namespace.ref.text)
    for spec in (pod_spec("redirect", extra_yaml="dns: {capture: all}\n"), pod_spec("tproxy")):
        with Session(ref, backend, adopting=True) as session:  # type: ignore[arg-type]
            session.preview(spec)
            session.removal_changes()
            session.apply(spec)
    drain(ref, backend, 0.0)  # type: ignore[arg-type]
    with Session(ref, backend) as session:  # type: ignore[arg-type]
        session.remove()
    assert len(program_inputs) > 5
    assert [text for text in program_inputs if CANARY in text] == []
