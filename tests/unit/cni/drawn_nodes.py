"""Random nodes, and a model of what their runtime does with the files. It uses none of meshnet's code.

A node knows its runtime's directories because it drew them, so it never reads the configuration that it writes.
"""

import json
from dataclasses import dataclass, field

BIN, CONF = "/opt/cni/bin", "/etc/cni/net.d"
K3S, SNAP = "/var/lib/rancher/k3s", "/var/snap/microk8s"
MAIN, DROP_IN = "/etc/containerd/config.toml", "/etc/containerd/conf.d/50-cni.toml"
V2, V3 = '[plugins."io.containerd.grpc.v1.cri".cni]\n', "[plugins.'io.containerd.cri.v1.runtime'.cni]\n"
IMPORTS = "imports = ['conf.d/*.toml']\n"


@dataclass
class Layout:
    bin_dir: str = BIN
    conf_dir: str = CONF
    files: dict = field(default_factory=dict)
    profile: str = "standard"
    is_crio: bool = False


def containerd(bin_dir, conf_dir, path=MAIN, profile="standard"):
    text = f'version = 2\n{V2}bin_dir = "{bin_dir}"\nconf_dir = "{conf_dir}"'
    return Layout(bin_dir, conf_dir, {path: text}, profile)


LAYOUTS = {
    "no configuration": Layout(),
    "Debian": containerd("/usr/lib/cni", CONF),
    "GKE": containerd("/home/kubernetes/bin", CONF, profile="gke"),
    "k3s": containerd(
        f"{K3S}/data/0a/bin", f"{K3S}/agent/etc/cni/net.d", f"{K3S}/agent/etc/containerd/config.toml", "k3s"
    ),
    "k3s without flannel": Layout(files={f"{K3S}/agent/etc/containerd/config.toml": "version = 3"}, profile="k3s"),
    "MicroK8s": containerd(
        f"{SNAP}/7/opt/cni/bin", f"{SNAP}/7/args/cni-network", f"{SNAP}/7/args/containerd.toml", "microk8s"
    ),
    "drop-in": Layout(
        "/srv/bin",
        "/srv/net.d",
        {MAIN: f"version = 3\n{IMPORTS}{V3}conf_dir = '/srv/net.d'", DROP_IN: f"{V3}bin_dirs = ['/srv/bin', '/b']"},
    ),
    "drop-in that replaces the section": Layout(
        files={MAIN: f"version = 2\n{IMPORTS}{V2}bin_dir = '/old'", DROP_IN: f"version = 2\n{V2}ip_pref = 'ipv4'"}
    ),
    "CRI-O": Layout(files={"/etc/crio/crio.conf": "", MAIN: "disabled_plugins = ['cri']"}, is_crio=True),
    "CRI-O beside containerd": Layout(
        "/usr/libexec/cni",
        files={
            "/etc/crio/crio.conf.d/10-net": "[crio.network]\nplugin_dirs = ['/usr/libexec/cni/']",
            MAIN: "version = 2",
            "/var/lib/kubelet/kubeadm-flags.env": 'ARGS="--container-runtime-endpoint=unix:///var/run/crio/crio.sock"',
        },
        is_crio=True,
    ),
}


def network(name, version, *types):
    return {"cniVersion": version, "name": name, "plugins": [{"type": kind} for kind in types]}


PROVIDERS = {
    "Azure": {"15-azure.conflist": network("azure", "0.3.0", "azure-vnet", "portmap")},
    "Calico": {"10-calico.conflist": network("k8s-pod-network", "0.3.1", "calico", "bandwidth")},
    "Flannel": {"10-flannel.conf": {"cniVersion": "0.2.0", "name": "cbr0", "type": "flannel"}},
    "bridge": {"20-bridge.json": {"cniVersion": "1.0.0", "name": "bridge", "type": "bridge"}},
    "folder": {"10-pods.conflist": {"cniVersion": "1.1.0", "name": "pods"}, "pods/10.conf": {"type": "ptp"}},
    "list and folder": {"30-both.conflist": network("both", "1.1.0", "ptp"), "both/20.conf": {"type": "tuning"}},
}
BINARIES = (
    "azure-vnet",
    "portmap",
    "calico",
    "bandwidth",
    "flannel",
    "bridge",
    "ptp",
    "tuning",
    "multus",
    "multus-shim",
)


class DrawnNode:
    """``owned`` has the files that other programs wrote in the directory of networks, by name."""

    def __init__(self, root, random):
        self.root, self.random = root, random
        self.layout = LAYOUTS[random.choice(sorted(LAYOUTS))]
        self.bin_dir, self.conf_dir = root / self.layout.bin_dir[1:], root / self.layout.conf_dir[1:]
        for path, text in (self.layout.files | {f"{self.layout.bin_dir}/{name}": "" for name in BINARIES}).items():
            (root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            (root / path[1:]).write_text(text)
        if self.layout.profile == "microk8s":
            (root / SNAP[1:] / "current").symlink_to("7")
        self.owned, self.provider, self.multus, self.revision = {}, {}, "", 0
        if self.layout.is_crio and random.random() < 0.7:
            self.write("05-old.conflist", network("old", "0.3.1", "weave-net"))
        self.switch_provider()

    def write(self, name, data):
        (self.conf_dir / name).parent.mkdir(parents=True, exist_ok=True)
        self.owned[name] = json.dumps(data, indent=self.random.choice((None, 2)))
        (self.conf_dir / name).write_text(self.owned[name])

    def delete(self, name):
        (self.conf_dir / name).unlink()
        del self.owned[name]

    def switch_provider(self):
        for name in self.provider:
            self.delete(name)
        self.provider = PROVIDERS[self.random.choice(sorted(PROVIDERS))]
        self.rewrite_network()

    def rewrite_network(self):
        self.revision += 1
        for name, data in self.provider.items():
            self.write(name, data | {"revision": self.revision})
        if self.multus:
            self.start_multus()

    def start_multus(self):
        """Multus takes the first other file for its main network, whoever wrote it."""
        self.stop_multus()
        if self.provider is PROVIDERS["folder"]:
            return  # Multus doesn't read a folder of plugins
        main = next(path for path in self.config_files() if path.name != "05-old.conflist")
        data = json.loads(main.read_text())
        path = f"/host{self.layout.conf_dir}/{main.name}"
        thin, thick = {"type": "multus", "delegates": [data]}, {"type": "multus-shim", "clusterNetwork": path}
        plugin = self.random.choice((thin, thick))
        self.multus = self.random.choice(("00-multus.conf", "00-multus.conflist"))
        body = plugin if self.multus.endswith(".conf") else {"plugins": [plugin]}
        self.write(self.multus, {"cniVersion": "0.3.1", "name": "multus-cni-network", **body})

    def stop_multus(self):
        if self.multus:
            self.delete(self.multus)
        self.multus = ""

    def config_files(self):
        return sorted(path for path in self.conf_dir.iterdir() if path.suffix in (".conf", ".conflist", ".json"))

    def plugins(self, path):
        """Return the plugins that a file runs, including those that Multus runs for it."""
        data = json.loads(path.read_text())
        if path.suffix != ".conflist":
            return self.expand([data])
        folder = [] if data.get("loadOnlyInlinedPlugins") else sorted((path.parent / data["name"]).glob("*.conf"))
        return self.expand([*data.get("plugins", ()), *(json.loads(file.read_text()) for file in folder)])

    def expand(self, plugins):
        expanded = []
        for plugin in plugins:
            expanded.append(plugin)
            if plugin["type"].startswith("multus"):
                assert self.multus, "Multus has stopped, but a network still calls it"
                main = (
                    plugin["delegates"][0] if "delegates" in plugin else self.read_as_multus(plugin["clusterNetwork"])
                )
                expanded += self.expand(main.get("plugins", [main]))
        return expanded

    def read_as_multus(self, path):
        return json.loads((self.root / path.removeprefix("/host/")).read_text())

    def start_pod(self):
        """Return the plugins of a new pod. Assert that every network that the runtime could load can start one."""
        usable = []
        for path in self.config_files():
            plugins = self.plugins(path)
            missing = [plugin["type"] for plugin in plugins if not (self.bin_dir / plugin["type"]).exists()]
            if self.layout.is_crio and "weave-net" in missing:
                continue
            assert not missing, f"{path.name} names {missing}"
            assert plugins[0]["type"] != "meshnet-cni", f"no plugin in {path.name} creates the interface"
            usable.append(plugins)
        return usable[0]


CHANGES = ("rewrite_network", "switch_provider", "start_multus", "start_multus", "stop_multus")


def assert_network_is_current(node, plugins):
    """Pods get the provider's present plugins, through Multus if that runs."""
    expected = [plugin for data in node.provider.values() for plugin in data.get("plugins", [data]) if "type" in plugin]
    types = [plugin["type"] for plugin in plugins if plugin["type"] != "meshnet-cni"]
    assert types[0].startswith("multus") == bool(node.multus)
    if not node.multus:  # Multus keeps what it found when it started
        assert types == [plugin["type"] for plugin in expected]
        assert all(plugin.get("revision", node.revision) == node.revision for plugin in plugins)
