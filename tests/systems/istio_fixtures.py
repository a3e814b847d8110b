"""The fixtures of the checks in istio/check_*.py, besides those in cluster_fixtures.py."""

import pytest
from cluster_control import CONTROL_ADDRESS
from istio_mesh import Mesh

pytest.register_assert_rewrite("istio_workloads")

from istio_workloads import NO_SIDECAR, Apps, Client, recipe  # noqa: E402

ON_NODE2 = {"spec": {"nodeName": "node2"}}


@pytest.fixture(scope="session")
def mesh(cluster):
    mesh = Mesh(cluster)
    mesh.install()
    return mesh


@pytest.fixture(scope="session")
def neighbours(cluster, mesh):
    """A pod with Istio's own rules and a pod without a sidecar, on node2."""
    mesh.configure()
    apps = Apps(cluster, cluster.create_namespace("clients"))
    apps.start("sidecar", ON_NODE2)
    apps.start("plain", ON_NODE2, NO_SIDECAR)
    yield apps
    cluster.delete_namespace(apps.namespace)


@pytest.fixture(scope="session")
def sidecar(neighbours):
    return neighbours.client("sidecar")


@pytest.fixture(scope="session")
def plain(neighbours):
    return neighbours.client("plain")


@pytest.fixture(scope="session")
def outsider(cluster):
    return Client(cluster, CONTROL_ADDRESS)


@pytest.fixture(scope="session")
def gateway(mesh, neighbours):
    """The address of an ingress gateway."""
    server = {"hosts": ["*"], "port": {"number": 80, "name": "http", "protocol": "HTTP"}}
    neighbours.configure("Gateway", "ingress", selector={"istio": "ingress"}, servers=[server])
    return mesh.install_gateway()


@pytest.fixture
def apps(cluster, namespace):
    return Apps(cluster, namespace)


@pytest.fixture(params=["init", "plugin"])
def writer(request, mesh, neighbours, plugin):
    """Lets meshnet write the rules of new pods in each of the guide's ways. They get the istio profile by default."""
    if request.param == "plugin":
        plugin.install()
        mesh.configure(recipe("cni", "pilot:"))
    else:
        mesh.configure({"global": recipe("cni", "proxy_init")["global"]})
    return request.param


@pytest.fixture
def _istio_cni(mesh):
    mesh.install_cni()
    yield
    mesh.uninstall_cni()
