"""Whatever the order of installs, uninstalls and other programs' changes, the node can start pods."""

import json
import os
from random import Random

import pytest

from meshnet.cni.install.node import installed_config
from meshnet.cni.install.placement import find_paths
from tests.unit.cli.invocation import make_cli_runner
from tests.unit.cni.drawn_nodes import CHANGES, DrawnNode, assert_network_is_current
from tests.unit.cni.nodes import PLUGIN

SEED = int(os.environ.get("MESHNET_TEST_SEED") or 0)
STEP_COUNT = 12


@pytest.fixture
def play(tmp_path, capsys):
    (tmp_path / "packed").mkdir()
    (tmp_path / "packed/meshnet-cni").write_text(PLUGIN)
    (tmp_path / "packed/meshnet-cni").chmod(0o755)
    run_cli = make_cli_runner(capsys)

    def cni(node, *arguments):
        code, out, err = run_cli("cni", *arguments, "--root", str(node.root), "--profile", node.layout.profile)
        assert code == 0, err
        return out

    def install(node):
        entry = {"interception": {"outbound": {"port": node.random.randrange(15100, 15103)}}}
        (tmp_path / "entry.json").write_text(json.dumps(entry))
        arguments = ("install", "--packed", str(tmp_path / "packed"), "--entry", str(tmp_path / "entry.json"))
        cni(node, *arguments)
        plugins = node.start_pod()
        assert [plugin for plugin in plugins if plugin["type"] == "meshnet-cni"][-1].items() > entry.items()
        assert_network_is_current(node, plugins)
        paths = find_paths(node.layout.profile, None, None, str(node.root))
        assert installed_config(paths).interception == entry["interception"]
        assert cni(node, *arguments).startswith("nothing to do")

    def uninstall(node):
        cni(node, "uninstall")
        assert_network_is_current(node, node.start_pod())
        assert not [path for path in node.root.rglob("*") if "meshnet" in path.name]
        for name, text in node.owned.items():
            now = (node.conf_dir / name).read_text()
            assert "meshnet" not in now and (now == text or "meshnet" in text)

    def play(seed):
        node = DrawnNode(tmp_path / str(seed), Random(seed))
        history = []
        for _ in range(STEP_COUNT):
            step = node.random.choice((install, install, install, uninstall, *CHANGES))
            history.append(getattr(step, "__name__", step))
            try:
                getattr(node, step)() if isinstance(step, str) else step(node)
                node.start_pod()
                assert all((node.conf_dir / name).exists() for name in node.owned)
            except Exception as error:
                error.add_note(f"seed {seed}, {node.layout}: {history}")
                raise

    return play


@pytest.mark.parametrize("number", range(21))
def test_a_history(play, number):
    play(SEED + number)


@pytest.mark.long
def test_many_histories(play):
    for number in range(21, 521):
        play(SEED + number)
