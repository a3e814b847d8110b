"""Record what a release leaves for specs of kind Host: its rules, its store and a snapshot."""

import json
import os
from pathlib import Path

from tests.compat.bench import CLIENT, Bench
from tests.compat.stored import BACKENDS, dump

HOSTS = ("lan", "tunnel", "user")
DEVICE = "--iface eth0 --src-mac 02:00:00:00:00:01"
# The first three are in blocked.txt.
PACKETS = (
    f"{DEVICE} --src {CLIENT} --dst 198.51.100.9 --dport 80",
    f"{DEVICE} --src {CLIENT} --dst 203.0.113.7 --dport 80",
    f"{DEVICE} --src fd77::1 --dst 2001:db8:bad::1 --dport 80",
    f"{DEVICE} --src {CLIENT} --dst 203.0.113.8 --dport 80",
    "--out --uid 65534 --dst 203.0.113.8 --dport 443",
    "--out --uid 65534 --dst 203.0.113.8 --dport 25",
    "--out --uid 1000 --dst 203.0.113.8 --dport 25",
)


def router(bench):
    """Return a new namespace like ``bench.pod`` that forwards."""
    netns = Bench(bench.python, bench.folder, bench.new_namespace).pod
    bench.output("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1", inside=netns)
    return netns


def store_file(netns):
    identity = os.stat(f"/run/netns/{netns}")
    files = Path("/run/meshnet/specs").glob(f"{identity.st_dev}.{identity.st_ino}.*.json")
    return max(files, key=lambda file: file.stat().st_mtime_ns)  # a dead namespace may have had the same inode


def results(bench, source):
    return [json.loads(bench.output(f"meshnet explain {source} {packet} -o json"))["result"] for packet in PACKETS]


def printed_specs(bench, netns, names=HOSTS):
    texts = {name: bench.output(f"meshnet status --netns {netns} --spec {name} -o json") for name in names}
    return {name: json.loads(text.replace(str(bench.folder), "FOLDER")) for name, text in texts.items()}


def record_hosts(bench):
    recorded = {"backends": {}}
    for backend in BACKENDS:
        netns = router(bench)
        for name in HOSTS:
            bench.output(f"meshnet apply {name}.yaml --netns {netns} --backend {backend}")
        recorded["backends"][backend] = {
            "rules": dump(bench, netns, backend),
            "store": store_file(netns).read_text().replace(str(bench.folder), "FOLDER"),
        }
    bench.run(f"meshnet doctor --netns {netns} --save snapshot.json")
    snapshot = json.dumps(json.loads((bench.folder / "snapshot.json").read_text()))
    return recorded | {
        "specs": printed_specs(bench, netns),
        "results": results(bench, f"--netns {netns}"),
        "snapshot": snapshot.replace(netns, "router").replace(str(bench.folder), "FOLDER"),
    }
