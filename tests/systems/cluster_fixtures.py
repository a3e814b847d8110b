"""The pytest fixtures of the checks in cluster/check_*.py. Each check leaves the cluster as it found it."""

import pytest
from cluster_build import ENVOY, MESHNET, build_envoy_image
from cluster_control import NODES, PROXY_MODES, TIMEOUT_SECONDS, Cluster, exclusive, wait_until
from cluster_images import SERVERS, build_servers
from cluster_networks import PROVIDERS
from cluster_workloads import Workloads

CONF_DIR, BIN_DIR = "/etc/cni/net.d", "/opt/cni/bin"
AGENTS = "/api/v1/namespaces/kube-system/pods?labelSelector=app.kubernetes.io/name=meshnet-cni"


class Plugin:
    """Installs and uninstalls the CNI plugin with `meshnet cni manifests`."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.applied = ""

    def apply(self, *options, image=MESHNET):
        self.applied = self.cluster.meshnet("cni", "manifests", "--image", image, *options)
        self.cluster.kubectl("apply", "-f", "-", stdin=self.applied)

    def install(self, *options, image=MESHNET):
        """Install or upgrade the plugin, and wait until each node has one agent, which is ready."""
        self.apply(*options, image=image)
        self.wait_for_rollout()

    def wait_for_rollout(self, name="meshnet-cni"):
        timeout = f"--timeout={TIMEOUT_SECONDS}s"
        self.cluster.kubectl("-n", "kube-system", "rollout", "status", f"daemonset/{name}", timeout)
        wait_until(lambda: len(self.agents()) <= len(NODES), "an old agent is still there")

    def uninstall(self):
        if self.applied:
            self.cluster.kubectl("delete", "--ignore-not-found", "-f", "-", stdin=self.applied)
            self.applied = ""
            wait_until(lambda: not self.agents(), "an agent is still there")

    def agents(self):
        """Return the agents that have a node. A new pod appears before the scheduler has given it one."""
        return [agent for agent in self.cluster.api("GET", AGENTS)["items"] if "nodeName" in agent["spec"]]

    def agent(self, node):
        """Return the newest agent of a node."""
        agents = [agent for agent in self.agents() if agent["spec"]["nodeName"] == node]
        return max(agents, key=lambda agent: agent["metadata"]["creationTimestamp"], default=None)

    def is_ready(self, node):
        return any(
            one["type"] == "Ready" and one["status"] == "True" for one in self.agent(node)["status"]["conditions"]
        )

    def readiness(self, node):
        """Return all that `meshnet cni ready` prints in a node's agent."""
        agent = wait_until(lambda: self.agent(node), f"{node} has no agent")
        command = (
            "exec",
            agent["metadata"]["name"],
            "-c",
            "installer",
            "--",
            "meshnet",
            "cni",
            "ready",
            "--root=/host",
        )
        result = self.cluster.client("kubectl", "-n", "kube-system", *command, check=False)
        return result.stdout + result.stderr

    def log(self, node):
        return self.cluster.kubectl(
            "-n", "kube-system", "logs", self.agent(node)["metadata"]["name"], "-c", "installer"
        )

    def leftovers(self, directories=(CONF_DIR, BIN_DIR)):
        """Return the plugin's files on the nodes, and any configurations that refer to it."""
        return [
            f"{node}:{directory}/{path.name}"
            for node in NODES
            for directory in directories
            for path in self.cluster.file(node, directory).glob("**/*" if directory == CONF_DIR else "*")
            if "meshnet" in path.name or (path.suffix == ".conflist" and "meshnet-cni" in path.read_text())
        ]


def pytest_addoption(parser):
    parser.addoption("--restarts", type=int, default=2, help="how often the network's provider restarts")
    parser.addoption("--reboots", type=int, default=1, help="how often the nodes reboot")


@pytest.fixture(scope="session")
def cluster():
    """The running cluster. Its nodes have the images PAUSE and MESHNET."""
    return Cluster()


@pytest.fixture(scope="session")
def envoy_image(cluster):
    with exclusive("build-envoy"):
        build_envoy_image()
    cluster.load(ENVOY)
    return ENVOY


@pytest.fixture(scope="session")
def servers_image(cluster):
    with exclusive("build-servers"):
        build_servers()
    cluster.load(SERVERS)
    return SERVERS


@pytest.fixture(params=PROXY_MODES)
def proxy_mode(request):
    """Runs a check once in each mode of kube-proxy, which cluster_lanes.py sets."""
    return request.param


@pytest.fixture
def namespace(cluster):
    """The name of a new Kubernetes namespace."""
    name = cluster.create_namespace("check")
    yield name
    cluster.delete_namespace(name)


@pytest.fixture
def workloads(cluster, namespace):
    return Workloads(cluster, namespace)


@pytest.fixture(params=["embedded", "envoy"])
def proxy(request):
    """The options of inject for each proxy."""
    return ("--envoy", request.getfixturevalue("envoy_image")) if request.param == "envoy" else ()


@pytest.fixture
def provider(cluster):
    return PROVIDERS[cluster.network()](cluster)


@pytest.fixture
def plugin(cluster):
    """A Plugin that is not installed yet. It is uninstalled after the check."""
    plugin = Plugin(cluster)
    yield plugin
    plugin.uninstall()


@pytest.fixture(scope="module")
def installed_plugin(cluster):
    """A Plugin with the default options, for a module whose checks don't change it."""
    plugin = Plugin(cluster)
    try:
        plugin.install()
        yield plugin
    finally:
        plugin.uninstall()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Add the pods and warnings to a failed check's report, before its fixtures delete them."""
    report = yield
    if report.failed and call.when == "call":
        for query in (("pods", "-o", "wide"), ("events", "--field-selector=type=Warning,reason!=MissingClusterDNS")):
            report.sections.append((query[0], Cluster().kubectl("get", "-A", *query, check=False)[-5000:]))
    return report
