"""Runs the checks in three lanes at once, because they mostly wait. Checks that share something get the same lane."""

import fcntl

import pytest
from cluster_build import CACHE
from cluster_control import PROXY_MODES

NODE_MODULES = ("check_kubectl", "check_kubectl_cases")


def lane(item):
    if {"plugin", "installed_plugin"} & set(item.fixturenames) or item.path.stem == "check_istio":
        return "plugin"
    return "nodes" if "proxy_mode" in item.fixturenames or item.path.stem in NODE_MODULES else "pods"


def mode_of(item):
    return item.callspec.params.get("proxy_mode") if hasattr(item, "callspec") else None


def position(item):
    """kube-proxy changes its mode once, in the middle of the module whose pods serve in both modes."""
    is_late = mode_of(item) == PROXY_MODES[1]
    return is_late, (item.path.stem == "check_kubectl_cases") != is_late


@pytest.hookimpl(tryfirst=True)  # before xdist reads the markers
def pytest_collection_modifyitems(items):
    items.sort(key=position)
    for item in items:
        item.add_marker(pytest.mark.xdist_group(lane(item)))


@pytest.fixture(autouse=True)
def _services_work(request, cluster):
    """Services are down while kube-proxy changes its mode, so that waits for the other lanes' checks."""
    mode = mode_of(request.node) if cluster.proxy_mode() in PROXY_MODES else None
    with (CACHE / "run/gate.lock").open("w") as gate, (CACHE / "run/proxy.lock").open("w") as lock:
        fcntl.flock(gate, fcntl.LOCK_EX)  # no check starts while one waits for the others
        if mode not in (None, cluster.proxy_mode()):
            fcntl.flock(lock, fcntl.LOCK_EX)
            cluster.set_proxy_mode(mode)
        fcntl.flock(lock, fcntl.LOCK_SH)
        fcntl.flock(gate, fcntl.LOCK_UN)
        yield
