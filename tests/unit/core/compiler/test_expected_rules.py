"""The specs in ``expected`` compile to the rules beside them, so that a diff shows what a change does to the rules.

After an intended change, run ``python -m tests.unit.core.compiler.test_expected_rules`` and read the diff.
"""

from pathlib import Path

import pytest

from meshnet.core.compiler.pipeline import compile_specs
from meshnet.core.compiler.summary import summarise_all
from meshnet.core.model.attached import AttachedNetwork
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.observed.containers import ContainerLink, NamedSender
from meshnet.core.model.refusal_log import own_group
from meshnet.core.model.reply_links import ReplyLink, UdpSource
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.plan import render
from meshnet.host.change_results import tool_inputs
from meshnet.host.user_files import parse_spec

SPECS = sorted(Path(__file__).with_name("expected").glob("*.yaml"))
ON_IPTABLES = ("pod-default", "istio-redirect", "istio-tproxy", "host-router")
"""The others use nftables, whose text is half as long because it covers both families."""

UDP_SOURCE = UdpSource(parse_cidr("192.168.1.1"), (parse_cidr("10.9.0.2"),), peers=(parse_cidr("10.9.0.0/24"),))
FACTS = Facts(
    resolvers=(parse_cidr("10.96.0.10"),),
    node=(parse_cidr("10.244.0.1"),),
    uids=(("alice", 1000),),
    reply_devices=((parse_cidr("10.0.1.1"), "eth0"),),
    reply_links=(ReplyLink("wg0", mtu=1420, udp_sources=(UDP_SOURCE,)),),
    containers=(NamedSender("web", (ContainerLink("docker", "docker0", "02:00:00:00:00:60"),)),),
    attached=(AttachedNetwork("lan0", parse_cidr("192.168.1.0/24")),),
    log_groups=(own_group("allowlist"),),
)


def compiled_text(path):
    specs = [parse_spec(document, path.name) for document in path.read_text().split("---\n")]
    backend = "iptables-nft" if path.stem in ON_IPTABLES else "nftables"
    plan = render(compile_specs(specs, FACTS), backend)
    lines = [f"# {sentence}" for sentence in summarise_all(specs, FACTS)]
    lines += map(str, tool_inputs(backend, steps_for_empty_namespace(plan)))
    return "\n".join(lines).rstrip() + "\n"


@pytest.mark.parametrize("path", SPECS, ids=lambda path: path.stem)
def test_a_spec_compiles_to_its_expected_rules(path):
    assert compiled_text(path) == path.with_suffix(".rules").read_text(), __doc__


if __name__ == "__main__":
    for spec_path in SPECS:
        spec_path.with_suffix(".rules").write_text(compiled_text(spec_path))
