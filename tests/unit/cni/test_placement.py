"""The plugin goes where the node's runtime looks, and stays while any file names it."""

import json

import pytest

from meshnet.cni.install.installer import DesiredState, Installer
from meshnet.cni.install.node import installed_config, why_not_ready
from meshnet.cni.install.paths import NodePaths, resolve_links
from meshnet.cni.install.placement import find_paths, find_placement
from meshnet.cni.install.removal import why_binary_is_needed
from meshnet.cni.install.runtimes import read_runtimes
from meshnet.core.model.errors import NotReady
from tests.unit.cli.invocation import make_cli_runner
from tests.unit.cni.drawn_nodes import BIN, CONF, DROP_IN, IMPORTS, MAIN, V2, V3, network
from tests.unit.cni.nodes import Node

PODS = {f"{CONF}/10-pods.conflist": network("pods", "1.0.0", "bridge")}
FOLDER_ONLY = {f"{CONF}/10-pods.conflist": {"cniVersion": "1.1.0", "name": "pods"}}
ISTIO = network("main", "1.0.0", "bridge", "istio-cni")
MULTUS = {"cniVersion": "1.0.0", "name": "multus", "type": "multus"}
CRIO = "/etc/crio/crio.conf"


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def put(node, files):
    for path, content in files.items():
        (node.root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        (node.root / path[1:]).write_text(content if isinstance(content, str) else json.dumps(content))


def all_files(node):
    return {path: path.read_bytes() for path in node.root.rglob("*") if path.is_file()}


REFUSALS = {
    "looks for plugins in /a instead": PODS | {MAIN: f"version = 3\n{IMPORTS}", DROP_IN: f"{V3}bin_dirs = ['/a']"},
    "looks for plugins in /b instead": PODS | {MAIN: f"{V2}bin_dir = '/b'", "/b/bridge": "", f"{BIN}/bridge": ""},
    "may look for plugins in /c": PODS | {MAIN: "version = 3", DROP_IN: f"{V3}bin_dirs = ['/c']"},
    "looks for networks in /n instead": PODS | {MAIN: f"{V2}conf_dir = '/n'"},
    "cannot tell where": PODS | {MAIN: f"imports = ['{DROP_IN}']", DROP_IN: "["},
    "CRI-O has no usable network": PODS | {CRIO: ""},
    "cannot tell which network": PODS | {
        CRIO: "[crio.network]\ncni_default_network = 'b'", MAIN: "", f"{BIN}/bridge": "",
        f"{CONF}/20-b.conflist": network("b", "1.0.0", "bridge"),
    },
    "attach pods to both": {f"{CONF}/10.conf": {"name": "a", "type": "bridge"}, MAIN: f"{V2}max_conf_num = 2"},
    "kuma-cni conflicts": PODS | {f"{CONF}/pods/10.conf": {"type": "kuma-cni"}},
    "istio-cni conflicts": {f"{CONF}/00-multus.conf": MULTUS | {"delegates": [ISTIO]}},
    "conflicts with meshnet-cni": {
        f"{CONF}/00-multus.conf": MULTUS | {"clusterNetwork": f"/host{CONF}/10.conflist"}, f"{CONF}/10.conflist": ISTIO,
    },
    "would run after": FOLDER_ONLY | {f"{CONF}/pods/zzz.conf": {"type": "bridge"}},
    '"plugins" key is missing': FOLDER_ONLY,
}  # fmt: skip


@pytest.mark.parametrize("message", REFUSALS)
def test_a_refusal_changes_nothing(node, message):
    put(node, REFUSALS[message])
    before = all_files(node)
    with pytest.raises(NotReady, match=message):
        node.installer.install()
    assert all_files(node) == before


def test_the_directories_can_be_given_if_the_configuration_is_unreadable(node):
    put(node, PODS | {MAIN: "[", f"{BIN}/bridge": ""})
    with pytest.raises(NotReady, match="cannot tell where"):
        find_paths("standard", None, None, str(node.root))
    assert find_paths("standard", BIN, CONF, str(node.root)) == node.paths
    assert node.installer.install().changed


def test_imports_may_form_a_cycle_and_links_stay_on_the_node(node):
    put(
        node, {"/srv/a.toml": f"version = 3\nimports = ['{MAIN}', '/srv/b.toml']", "/srv/b.toml": f"{V3}bin_dir = '/x'"}
    )
    (node.root / "etc/containerd").mkdir()
    (node.root / MAIN[1:]).symlink_to("/srv/a.toml")
    (node.root / "loop").symlink_to("loop")
    assert find_paths("standard", None, None, str(node.root)).bin_dir == "/x"
    assert resolve_links(str(node.root), "/loop/../../x") == "/x"


def test_the_plugin_follows_crio_when_a_network_gets_its_binary(node):
    put(node, PODS | {CRIO: "", f"{BIN}/bridge": "", f"{CONF}/05-a.conflist": network("a", "1.0.0", "weave-net")})
    assert node.installer.install().notices == (f"CRI-O skips a (05-a.conflist): weave-net is not in {BIN}",)
    assert node.plugin_types("05-a.conflist") == ["weave-net"]
    # The repair container sees only the networks.
    assert installed_config(NodePaths(conf_dir=str(node.conf_dir)), any_network=True).network == "pods"
    put(node, {f"{BIN}/weave-net": ""})
    assert "05-a.conflist doesn't use meshnet-cni" in why_not_ready(node.paths)
    node.installer.install()
    assert installed_config(node.paths).network == "a"


def test_a_list_can_ignore_its_folder(node):
    inlined = network("pods", "1.1.0", "bridge") | {"loadOnlyInlinedPlugins": True}
    put(node, {f"{CONF}/10-pods.conflist": inlined, f"{CONF}/pods/10.conf": {"type": "istio-cni"}})
    assert node.installer.install().changed


def test_an_entry_that_needs_annotations_runs_after_multus(node):
    put(node, {f"{CONF}/00-multus.conf": MULTUS | {"delegates": list(PODS.values())}})
    Installer(DesiredState(node.paths, {"capabilities": {"io.kubernetes.cri.pod-annotations": True}}), print).install()
    assert node.plugin_types(min(node.content())) == ["multus", "meshnet-cni"]


def test_a_node_with_an_outdated_copy_is_not_ready(node):
    put(node, {f"{CONF}/10.conf": {"name": "a", "type": "bridge"}})
    node.installer.install()
    put(node, {f"{CONF}/10.conf": {"name": "a", "type": "ptp"}})
    assert "10.by-meshnet.conflist is outdated" in why_not_ready(node.paths)


def test_a_backup_loses_the_entry_too(node):
    put(node, PODS)
    before = (node.conf_dir / "10-pods.conflist").read_bytes()
    node.installer.install()
    (node.conf_dir / "10-pods.conflist").rename(node.conf_dir / "10-pods.conflist.cilium_bak")
    node.installer.uninstall()
    assert node.content() == {"10-pods.conflist.cilium_bak": before}


def test_the_binary_stays_while_another_directory_names_it(node, capsys):
    put(node, {"/etc/cni/multus/net.d/a.conflist": network("a", "1.0.0", "macvlan", "meshnet-cni")})
    (notice,) = node.installer.uninstall().notices
    assert (node.bin_dir / "meshnet-cni").exists()
    options = notice.partition("again with ")[2].split()
    assert make_cli_runner(capsys)("cni", "uninstall", "--root", str(node.root), *options)[0] == 0
    assert not (node.bin_dir / "meshnet-cni").exists()


def test_uninstall_finds_a_plugin_from_before_the_runtime_moved_its_directories(node, capsys):
    put(node, PODS)
    node.installer.install()
    put(node, {MAIN: f"{V2}bin_dir = '/b'\nconf_dir = '/n'"})
    assert "looks for networks in /n" in why_not_ready(node.paths)
    assert make_cli_runner(capsys)("cni", "uninstall", "--root", str(node.root))[0] == 0
    assert node.plugin_types("10-pods.conflist") == ["bridge"] and not list(node.bin_dir.iterdir())


PODMAN = {f"{CONF}/87-podman.conflist": network("podman", "1.0.0", "bridge")}
MOVED = f"{V2}bin_dir = '/b'\nconf_dir = '/n'"


@pytest.mark.parametrize(
    ("config", "options", "directories"),
    [
        (MOVED, {}, ("/b", "/n")),
        (MOVED, {"binaries": "/x"}, ("/x", "/n")),
        (MOVED, {"networks": "/x"}, (BIN, "/x")),
        (MOVED, {"network": "pods"}, (BIN, CONF)),
        (MOVED, {"network": "other"}, ("/b", "/n")),
        (f"{V2}bin_dir = '/b'", {"network": "pods"}, ("/b", CONF)),
        (f"{V2}bin_dir = '/b'", {"network": "podman"}, (BIN, CONF)),
    ],
)
def test_the_runtime_decides_what_the_options_leave_open(node, config, options, directories):
    put(node, PODS | PODMAN | {MAIN: config})
    paths = find_paths("standard", root=str(node.root), **{"binaries": None, "networks": None} | options)
    assert (paths.bin_dir, paths.conf_dir) == directories


@pytest.mark.parametrize(
    ("config", "options", "notices"),
    [
        ("", {"network": "pods"}, []),
        ("", {"network": "podman"}, ["Kubernetes pods will not use podman", "podman uses this network only"]),
        (MOVED, {"network": "pods"}, ["containerd will not use pods"]),
        ("", {"conf_dir": "/x"}, ["containerd will not use x"]),
    ],
)
def test_a_deliberate_choice_is_accepted_with_a_notice(node, config, options, notices):
    put(node, PODS | PODMAN | {MAIN: config, "/x/10.conflist": network("x", "1.0.0", "bridge")})
    plan = Installer(DesiredState(NodePaths(root=str(node.root), **options), {}), print).plan()
    assert plan.blocker is None
    for notice, start in zip(plan.notices, notices, strict=True):
        assert notice.startswith(start)


def test_an_entry_in_a_network_that_crio_skips_stays_up_to_date(node):
    skipped = network("a", "1.0.0", "weave-net", "meshnet-cni")
    put(node, PODS | {CRIO: "", f"{BIN}/bridge": "", f"{CONF}/05-a.conflist": skipped})
    assert [other.name for other in find_placement(node.paths).skipped] == ["a"]
    node.installer.install()
    assert b"interception" in node.content()["05-a.conflist"]


def test_a_runtime_without_networks_is_taken_for_unused(node):
    put(node, PODS | {CRIO: "[crio.network]\nnetwork_dir = '/empty'", MAIN: "", f"{BIN}/bridge": ""})
    placement = find_placement(node.paths)
    assert placement.network.name == "pods"
    assert placement.can_add_file


@pytest.mark.parametrize(("bin_dir", "is_needed"), [(BIN, True), ("/elsewhere", False)])
def test_the_usual_networks_need_only_the_binary_in_the_usual_directory(node, bin_dir, is_needed):
    put(node, {f"{CONF}/10.conflist": network("a", "1.0.0", "bridge", "meshnet-cni")})
    assert bool(why_binary_is_needed(NodePaths(bin_dir, "/x", str(node.root)), ["/x"])) == is_needed


@pytest.mark.parametrize(
    ("header", "readings"),
    [
        (IMPORTS, [("/b", "/n"), (BIN, "/n")]),
        (f"version = 2\n{IMPORTS}", [("/b", "/n"), (BIN, "/n")]),
        (f"version = 3\n{IMPORTS}", [("/b", "/n")]),
        ("version = 3\n", [("/b", "/n"), ("/b", CONF)]),
        ("version = 3\nimports = []\n[plugins.'io.containerd.cri.v1.runtime']\n", [("/b", CONF)]),
    ],
)
def test_each_way_that_containerd_may_merge_a_drop_in_counts(node, header, readings):
    put(node, {MAIN: f"{header}{V2}bin_dir = '/b'", "/etc/containerd/conf.d/.hidden.toml": f"{V2}conf_dir = '/n'"})
    assert [(*runtime.bin_dirs, runtime.conf_dir) for runtime in read_runtimes(node.paths)] == readings


def test_the_kubelet_chooses_between_two_runtimes(node):
    put(
        node,
        {MAIN: "", CRIO: "", "/var/lib/kubelet/config.yaml": "containerRuntimeEndpoint: unix:///run/crio/crio.sock"},
    )
    assert [runtime.name for runtime in read_runtimes(node.paths)] == ["CRI-O"]
