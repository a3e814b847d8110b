"""verify with a pod's manifest, and in the Job of the kubectl plugin."""

import json
import sys

import pytest

import meshnet
from meshnet.api.pod_spec import certain_spec
from meshnet.core.spec.document import to_document
from meshnet.kube import wire
from meshnet.kube.plugin.job import CAPABILITIES, PROBE_CAPABILITIES
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.commands import meshnet_init
from tests.netns.rigging.servers import Servers
from tests.netns.rigging.shell import sh
from tests.running import output_of

pytestmark = [pytest.mark.slow, pytest.mark.root]

ARGUMENTS = ["istio-iptables", "-p", "15001", "-z", "15006", "-u", "1337", "-i", "*", "-b", "*", "-x", "10.5.0.0/16"]
MANIFEST = {
    "apiVersion": "v1",
    "kind": "Pod",
    "spec": {"initContainers": [{"name": "istio-init", "image": "meshnet", "args": ARGUMENTS}]},
}
LOSE_EXCLUSION = "iptables-save | grep -v 10.5.0.0 | iptables-restore"
JOB = """
import os, sys
from meshnet.core.kernel.netns import namespace_ref
from meshnet.kube import wire
from meshnet.kube.scan import host
from meshnet.kube.scan.targets import Target
path, specs, *reach = sys.argv[1:]
host.find_targets = lambda: ([Target(name="web", ref=namespace_ref(path), inode=os.stat(path).st_ino, pod_uid="1")], 0)
print(*host.scan_for_plugin(["1"], 100, snapshots=False, specs=wire.unpack_specs(specs), reach=reach))
"""


@pytest.fixture
def istio_pod(pod):
    assert meshnet_init(*ARGUMENTS, "--dual-stack", prefix=("ip", "netns", "exec", pod.name)).code == 0
    with Servers(pod.pod) as servers:
        servers.start("envoy", 1337, 15001, 15006)
        servers.start("web", 1000, 8080)
        yield pod


def test_only_the_manifest_knows_a_setting_whose_rule_is_gone(istio_pod, tmp_path):
    manifest = tmp_path / "pod.json"
    manifest.write_text(json.dumps(MANIFEST))
    healthy = command("verify", "--pod", str(manifest), "--netns", istio_pod.name)
    assert healthy.code == 0 and healthy.out.startswith(
        "ok: the rules are right, and let the application see 127.0.0.6 or ::6 instead of its client\n"
    )
    assert not meshnet.diff(pod=manifest, netns=istio_pod.name)
    sh(istio_pod.pod, LOSE_EXCLUSION)
    assert "10.5.0.0/16" in command("diff", "--pod", str(manifest), "--netns", istio_pod.name).out
    assert meshnet.verify(pod=manifest, netns=istio_pod.name).rules_missing == ("nat.out.exclude.cidr",)
    assert "read from the rules" in meshnet.diff(netns=istio_pod.name).notices[0]


def test_a_job_can_probe_with_its_privileges(istio_pod):
    def kinds(specs, *reach):
        capabilities = ",".join(f"+{name.lower()}" for name in (*CAPABILITIES, *PROBE_CAPABILITIES))
        read_only = 'mount --bind -o ro /proc/sys /proc/sys && exec "$@"'
        prefix = ("unshare", "--mount", "sh", "-c", read_only, "sh", "setpriv", f"--bounding-set=-all,{capabilities}")
        arguments = (f"/run/netns/{istio_pod.name}", wire.pack_specs(specs), *reach)
        line = output_of([*prefix, sys.executable, "-c", JOB, *arguments])
        checkup = wire.parse_entry(line).checkup
        assert "probes" not in [entry.kind for entry in checkup.unseen], checkup.unseen
        return [problem.kind for problem in checkup.problems]

    sh(istio_pod.pod, LOSE_EXCLUSION)
    assert kinds({})[0] == "verified"
    assert kinds({}, "10.77.0.1:81")[0] == "verify-failed"  # nothing listens there
    assert kinds({"1": json.dumps(to_document(certain_spec(MANIFEST)))})[0] == "verify-failed"


@pytest.mark.parametrize(("uid", "works"), [(0, True), (1337, False)])
def test_istios_loop_fails_only_a_proxy_that_has_it(pod, uid, works):
    assert meshnet_init(*ARGUMENTS, "-m", "TPROXY", prefix=("ip", "netns", "exec", pod.name)).code == 0
    with Servers(pod.pod) as servers:
        servers.start("envoy", uid, 15001, 15006, gid=1337, transparent=True, net_admin=True)
        result = meshnet.verify(netns=pod.name)
    assert bool(result) == works, result.answer
    assert any(notice.startswith("no application listens") for notice in result.notices)
    assert works or result.answer.endswith("proxy to application, the SYN is sent to the proxy's port 15006 instead")


def test_rules_that_istio_wrote(istio_pod):
    for tool in ("iptables", "ip6tables"):
        sh(istio_pod.pod, f"{tool}-save | sed 's/-m comment --comment [^ ]* //' | {tool}-restore")
    assert meshnet.verify(netns=istio_pod.name)
    sh(istio_pod.pod, "iptables -t nat -F PREROUTING")
    assert meshnet.verify(netns=istio_pod.name).answer.startswith("traffic bypasses the proxy: from client to proxy")
