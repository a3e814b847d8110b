"""Which modules start programs, and that nothing read from a namespace is given to one."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import links
from meshnet.kernel.netns import namespace_ref
from meshnet.kernel.run import ChildProcess
from meshnet.reconciler.drain import drain
from meshnet.reconciler.session import Session
from tests.netns import hostile
from tests.netns.specs import pod_spec
from tests.scratch import scratch as scratch

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import Namespace

PACKAGE = Path(__file__).resolve().parents[2] / "meshnet"
STARTING = {
    "apply and remove": {"kernel/detect.py", "kernel/ipsets.py", "kernel/nft.py", "kernel/xtables.py"},
    "other commands": {"cni/node.py", "cli/lab.py", "sidecar/process.py", "kernel/tracing.py"},
    "meshnet run, and what its user has it run": {
        f"sandbox/{name}.py" for name in ("call", "supervisor", "transparent")
    },
    "the lab": {f"lab/{name}.py" for name in ("certificate", "evidence", "launch", "process", "steps", "topology")}
    | {"kernel/netns.py"},
    "what all others use": {"kernel/run.py"},
}
"""The modules that start programs. Whoever adds one says in a test that no text from a namespace reaches it."""

WORD = "zqx"


def starts_programs(path: Path) -> bool:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module == "meshnet.kernel.run":
            if {alias.name for alias in node.names} & {"run", "start"}:
                return True
        elif (isinstance(node, ast.Import) and any(alias.name == "subprocess" for alias in node.names)) or (
            isinstance(node, ast.Attribute)
            and node.attr.startswith(("exec", "posix_spawn", "popen", "system"))
            and ast.unparse(node.value) in ("os", "posix")
        ):
            return True
    return False


def test_few_modules_start_programs() -> None:
    found = {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if starts_programs(path)}
    assert found == set().union(*STARTING.values())


@pytest.fixture
def given(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The arguments and the standard input of every program."""
    texts: list[str] = []
    launch = ChildProcess.launch

    def record(started: ChildProcess, create: Callable[..., int], text: str = "") -> ChildProcess:
        texts.append(f"{' '.join(started.argv)}\n{text}")
        return launch(started, create, text)

    monkeypatch.setattr(ChildProcess, "launch", record)
    return texts


@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
def test_no_text_from_a_namespace_is_given_to_a_program(
    scratch: Callable[[], Namespace], given: list[str], backend: str
) -> None:
    """Whoever may change a namespace can name things in it as he likes, with line breaks too."""
    namespace = scratch()
    links.add_veth(namespace, f"{WORD}0", namespace, "far0")
    links.set_up(namespace, f"{WORD}0", "far0")
    hostile.name_everything(namespace, WORD)
    place = namespace_ref(namespace.ref.text)
    for wanted in (pod_spec("redirect", more="dns: {capture: all}\n"), pod_spec("tproxy")):
        with Session(place, backend, adopting=True) as session:  # type: ignore[arg-type]
            session.changes(wanted)
            session.removal_changes()
            session.apply(wanted)
    drain(place, backend, 0.0)  # type: ignore[arg-type]
    with Session(place, backend) as session:  # type: ignore[arg-type]
        session.remove()
    assert len(given) > 5
    assert [text for text in given if WORD in text] == []
