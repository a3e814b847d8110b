"""verify expects of an old pod only what its release promised."""

from functools import partial

import pytest

import meshnet
from meshnet.core.compiler.earlier import Release, as_0_5_read_it, compile_as
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from tests.netns.rigging.shell import sh
from tests.netns.rigging.specs import spec

pytestmark = [pytest.mark.slow, pytest.mark.root]


def test_a_pod_of_0_5_0_has_no_exceptions_for_istios_proxy(pod):
    inbound = "inbound: {mode: redirect, originalSource: false, ports: [80], validationPort: 15002}"
    wanted = spec(f"families: [ipv4]\n{inbound}\noutbound: {{excludeCidrs: [10.77.0.0/16]}}")
    with Session(namespace_ref(pod.name), "iptables-nft") as session:
        plan = session.compile_with(partial(compile_as, Release.V0_6), as_0_5_read_it(wanted))
        session.apply_plan(replace(plan, traits=None))
    result = meshnet.verify(wanted, netns=pod.name)
    assert result, result.text(verbose=False)
    sh(pod.pod, "iptables-nft -t nat -F PREROUTING")
    assert not meshnet.verify(wanted, netns=pod.name)
