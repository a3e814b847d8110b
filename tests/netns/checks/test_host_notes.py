"""Commands mention SSH and ``kind: Host`` only if a pod's rules may be going into a host's namespace."""

import socket

import pytest

import meshnet
from tests.netns.rigging.commands import meshnet_init
from tests.netns.rigging.specs import spec

DEFAULT_POD = "name: web\n"


def mentions(summary):
    text = "\n".join(summary)
    assert "port 15006" in text
    return "including SSH" in text, "kind: Host" in text


def listen(namespace, address, port):
    with namespace.entered():
        return socket.create_server((address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET)


def test_an_ordinary_pod_gets_no_note(namespace):
    name = namespace.ref.text
    assert mentions(meshnet.compile(spec(DEFAULT_POD)).summary) == (False, False)
    with listen(namespace, "0.0.0.0", 8080):
        assert mentions(meshnet.apply(spec(DEFAULT_POD), netns=name).summary) == (False, False)
        assert mentions(meshnet.status(netns=name).specs[0].summary) == (False, False)


def test_the_current_namespace_may_be_a_host(namespace):
    with namespace.entered():
        assert mentions(meshnet.apply(spec(DEFAULT_POD), dry_run=True).summary) == (True, True)


@pytest.mark.parametrize(("address", "port"), [("0.0.0.0", 22), ("::", 10250)])
def test_a_namespace_with_a_hosts_service(namespace, address, port):
    name = namespace.ref.text
    with listen(namespace, address, 8080), listen(namespace, address, port):
        assert mentions(meshnet.apply(spec(DEFAULT_POD), netns=name).summary) == (True, True)
        assert mentions(meshnet.status(netns=name).specs[0].summary) == (True, True)


@pytest.mark.slow
def test_the_init_container_warns_only_in_a_nodes_namespace(namespace):
    def init(*arguments):
        result = meshnet_init(*arguments, prefix=("ip", "netns", "exec", namespace.ref.text))
        assert result.code == 0, result.err
        return result.err

    warnings = init("-b", "*", "-i", "*", "-u", "0", "--dry-run")
    assert "SSH" not in warnings and "every root process counts as the proxy" in warnings
    with listen(namespace, "0.0.0.0", 22):
        warnings = init("-b", "*", "-i", "*")
        assert "port 22 (SSH) is open" in warnings and "kind: Host" in warnings and "--cleanup-only" in warnings
        assert "SSH" not in init("--cleanup-only")
    assert not meshnet.remove(netns=namespace.ref.text, dry_run=True)
