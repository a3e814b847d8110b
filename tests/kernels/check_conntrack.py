"""A pod on a machine whose conntrack table is really full, or that can't set a timeout over netlink."""

import pathlib
import select

import pytest

import meshnet
from tests.kernels.machine import without_module
from tests.netns.rigging.commands import init_container
from tests.netns.rigging.habits import Link, Path, running_proxy, sysctl
from tests.netns.rigging.pods import Pod
from tests.netns.rigging.specs import spec

TABLE_SIZE = pathlib.Path("/proc/sys/net/netfilter/nf_conntrack_max")


@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
def test_a_full_table_delays_only_new_connections(scratch, mode):
    pod = Pod(scratch)
    rules = spec(f"inbound: {{mode: {mode}}}")
    meshnet.apply(rules, netns=pod.name)
    size = TABLE_SIZE.read_text()
    with running_proxy(pod, "embedded", rules), Path(pod, "in", 4) as inbound, Path(pod, "out", 4) as outbound:
        paths = (inbound, outbound)
        links = [path.connect() for path in paths]
        try:
            TABLE_SIZE.write_text(sysctl(pod.pod, "net/netfilter/nf_conntrack_count"))
            waiting = [path.dial() for path in paths]
            assert {link.talk() for link in links} == {b"pingpong"}
            assert not select.select([path.listener for path in paths], [], [], 0.5)[0]
        finally:
            TABLE_SIZE.write_text(size)
        for path, client in zip(paths, waiting, strict=True):
            assert Link(client, path.accept()).talk() == b"pingpong"
            assert path.routes == {"proxied": 2}


def test_the_init_container_starts_without_the_module_for_timeouts(scratch):
    with without_module("nfnetlink_cttimeout"):
        result = init_container(Pod(scratch).name, "-b", "*", "--profile", "meshnet")
    assert result.code == 0
    assert "load the module nfnetlink_cttimeout" in result.err
    assert "cttimeout" not in init_container(Pod(scratch).name, "-b", "*", "--profile", "meshnet").err
